//! Replays from the log what an interactive container wrote before the client attached.

use api::core::v1::Container;
use jiff::{SignedDuration, Timestamp};
use kubelet_base::logs::line::{self, LogStream};
use kubelet_base::runtime::model::ObservedContainer as Seen;
use kubelet_pods::interactive::is_interactive;
use proto::node::exec_output::Output;
use streaming::remote::StreamOptions;
use tokio::io::AsyncReadExt as _;

/// A client that attaches later gets only live output.
const REPLAY_WINDOW: SignedDuration = SignedDuration::from_secs(10);
/// Output beyond this limit is only available through `kubectl logs`.
const MAX_BYTES: u64 = 1 << 20;

/// The output up to `now` of a recently started interactive container. Later output comes from the stream.
pub(super) async fn read(definition: &Container, seen: &Seen, options: &StreamOptions, now: Timestamp) -> Vec<Output> {
    let started = kubelet_pods::decide::timestamp_from_nanos(seen.started_at);
    if !is_interactive(definition) || started.is_none_or(|started| now.duration_since(started) > REPLAY_WINDOW) {
        return Vec::new();
    }
    let mut text = Vec::new();
    if let Ok(log) = tokio::fs::File::open(&seen.log_path).await
        && let Err(error) = log.take(MAX_BYTES).read_to_end(&mut text).await
    {
        tracing::debug!(%error, log = seen.log_path, "cannot read earlier output from the log");
    }
    outputs(&text, options, now)
}

fn outputs(log: &[u8], options: &StreamOptions, now: Timestamp) -> Vec<Output> {
    let lines = log
        .split_inclusive(|byte| *byte == b'\n')
        .filter_map(|line| line::parse(line).ok());
    lines
        .take_while(|line| line.time < now)
        .filter_map(|line| {
            let mut text = line.text.to_vec();
            if !line.partial {
                text.push(b'\n');
            }
            match line.stream {
                LogStream::Stdout if options.stdout => Some(Output::Stdout(text.into())),
                LogStream::Stderr if options.stderr => Some(Output::Stderr(text.into())),
                _ => None,
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_output_is_replayed_first_and_once() {
        let log = b"2026-01-01T00:00:00.1Z stdout F hello\n2026-01-01T00:00:00.2Z stderr P wo\n2026-01-01T00:00:00.2Z stderr F rld\n\
            2026-01-01T00:00:01Z stdout F later\n";
        let options = StreamOptions {
            stdin: true,
            stdout: true,
            stderr: true,
            tty: false,
        };
        let now = "2026-01-01T00:00:00.5Z".parse().unwrap();
        assert_eq!(
            outputs(log, &options, now),
            [
                Output::Stdout("hello\n".into()),
                Output::Stderr("wo".into()),
                Output::Stderr("rld\n".into())
            ]
        );
        assert_eq!(
            outputs(
                log,
                &StreamOptions {
                    stderr: false,
                    ..options
                },
                now
            )
            .len(),
            1
        );
    }
}
