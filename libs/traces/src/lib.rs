//! OpenTelemetry traces. A daemon calls [`TracingConfiguration::start`] once; until then, spans cost nothing.

mod context;
mod export;

use std::time::SystemTime;

use proto::otlp::{self, AnyValue, KeyValue, any_value::Value};

pub use context::SpanContext;
pub use export::TracingConfiguration;
pub use proto::otlp::SpanKind;

/// The longest name, attribute value or error message that is exported, in characters.
const MAX_TEXT: usize = 1024;

tokio::task_local! {
    static CURRENT: SpanContext;
}

/// A sampled operation. It is exported when it is dropped.
pub struct Span {
    context: SpanContext,
    data: otlp::Span,
}

impl Span {
    /// Starts a span that follows the sampling decision of its parent. Without a parent, it starts a trace at the
    /// configured rate. `None` if it is not sampled.
    pub fn start(kind: SpanKind, parent: Option<SpanContext>, name: impl FnOnce() -> String) -> Option<Self> {
        let exporter = export::EXPORTER.get()?;
        if !parent.map_or_else(|| exporter.samples(), |parent| parent.sampled) {
            return None;
        }
        let context = SpanContext {
            trace_id: parent.map_or_else(rand::random, |parent| parent.trace_id),
            span_id: rand::random(),
            sampled: true,
        };
        let data = otlp::Span {
            trace_id: context.trace_id.to_be_bytes().into(),
            span_id: context.span_id.to_be_bytes().into(),
            parent_span_id: parent.map_or_else(Vec::new, |parent| parent.span_id.to_be_bytes().into()),
            name: shorten(&name()),
            kind: kind.into(),
            start_time_unix_nano: now(),
            ..Default::default()
        };
        Some(Self { context, data })
    }

    /// Starts a span inside the one whose [`Span::enclose`] is running, if any.
    pub fn child(kind: SpanKind, name: impl FnOnce() -> String) -> Option<Self> {
        Self::start(kind, Some(CURRENT.try_with(|current| *current).ok()?), name)
    }

    /// Runs `work` with `span`, if there is one, as the parent of [`Span::child`].
    pub async fn enclose<T>(span: Option<&Self>, work: impl Future<Output = T>) -> T {
        match span {
            Some(span) => CURRENT.scope(span.context, work).await,
            None => work.await,
        }
    }

    pub fn set_text(&mut self, key: &str, value: &str) {
        self.data.attributes.push(text_attribute(key, value));
    }

    pub fn set_number(&mut self, key: &str, value: i64) {
        self.data.attributes.push(attribute(key, Value::IntValue(value)));
    }

    pub fn set_error(&mut self, message: &str) {
        self.data.status = Some(otlp::Status {
            message: shorten(message),
            code: otlp::StatusCode::Error.into(),
        });
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.data.end_time_unix_nano = now();
        if let Some(exporter) = export::EXPORTER.get() {
            exporter.send(std::mem::take(&mut self.data));
        }
    }
}

fn shorten(text: &str) -> String {
    text.chars().take(MAX_TEXT).collect()
}

fn text_attribute(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(shorten(value)))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
    }
}

fn now() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_nanos().try_into().unwrap_or(u64::MAX)
}
