//! List responses: concatenated from encoded objects, streamed, and compressed when large.

use std::io::Write;
use std::sync::Arc;

use api::Error;
use api::codec::{self, Encoding};
use bytes::Bytes;
use discovery::columns;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::StatusCode;
use jiff::Timestamp;
use registry::{ListPage, ServedResource, no_protobuf};
use serde_json::{Value, json};
use store::StoreEntry;
use types::table::IncludeObject;
use types::wire;

use super::body::{Body, BodyError, Response, build_response, full, json as json_answer, stream};
use super::list_encoder::{CHUNK_SIZE, ListEncoder};
use super::negotiate::{ResponseForm, ResponseFormat};
use super::render::{self, GZIP_THRESHOLD, mark_compressed};

/// Renders one page of a list.
///
/// # Errors
///
/// A stored object cannot be encoded.
pub(crate) fn list(
    kind: Arc<ServedResource>,
    page: ListPage,
    format: ResponseFormat,
    include: IncludeObject,
    gzip: bool,
) -> Result<Response, Error> {
    let mut page = page;
    if let (ResponseForm::Table(_), Some(order)) = (format.form, kind.strategy.row_order()) {
        let sort_key = |entry: &Arc<StoreEntry>| kind.stored_value(entry).as_ref().map_or(i64::MAX, order);
        page.entries.sort_by_cached_key(sort_key);
    }
    let mut metadata = json!({"resourceVersion": page.revision.to_string()});
    if !page.continue_.is_empty() {
        metadata["continue"] = page.continue_.into();
    }
    if let Some(remaining) = page.remaining {
        metadata["remainingItemCount"] = remaining.into();
    }
    let envelope = match format.encoding {
        Encoding::Protobuf => proto_head(&kind, format.form, &page.entries, &metadata)?,
        _ => json_envelope(&kind, format.form, &metadata),
    };
    let items = ItemEncoder::new(kind, format, include);
    let chunks = ListEncoder::new(format, envelope, page.entries.into_iter(), move |entry, out| {
        items.put(&entry, out)
    })?;
    response(chunks, format, gzip)
}

/// The response with the chunks of a list.
///
/// # Errors
///
/// One of the first items cannot be encoded.
pub(crate) fn response(
    chunks: impl Iterator<Item = Result<Bytes, Error>> + Send + 'static,
    format: ResponseFormat,
    gzip: bool,
) -> Result<Response, Error> {
    let (body, zipped) = send(chunks, gzip)?;
    let mut response = build_response(StatusCode::OK, format.content_type(), body);
    if zipped {
        mark_compressed(&mut response);
    }
    Ok(response)
}

/// 410 for an expired continue token, with a token that continues at the latest revision.
pub(crate) fn expired(error: &Error, token: &str, format: ResponseFormat) -> Response {
    let mut status = error.to_value();
    status["metadata"]["continue"] = token.into();
    // Fall back to JSON.
    render::value(
        &status,
        api::schema::for_kind("", "v1", "Status"),
        format,
        StatusCode::GONE,
    )
    .unwrap_or_else(|_| json_answer(StatusCode::GONE, &status))
}

/// Buffers small responses and streams large ones. Returns whether the body is compressed.
fn send(
    mut chunks: impl Iterator<Item = Result<Bytes, Error>> + Send + 'static,
    gzip: bool,
) -> Result<(Body, bool), Error> {
    let mut first = Vec::new();
    while first.len() < GZIP_THRESHOLD {
        match chunks.next() {
            Some(chunk) => first.extend_from_slice(&chunk?),
            None => return Ok((full(first), false)),
        }
    }
    let chunks = std::iter::once(Ok(Bytes::from(first)))
        .chain(chunks)
        .map(|chunk| chunk.map_err(BodyError::from));
    if !gzip {
        return Ok((stream(futures_util::stream::iter(chunks)), false));
    }
    let zipped = GzipChunks {
        chunks,
        encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())),
    };
    Ok((stream(futures_util::stream::iter(zipped)), true))
}

/// Compresses an iterator of chunks.
struct GzipChunks<I> {
    chunks: I,
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl<I: Iterator<Item = Result<Bytes, BodyError>>> Iterator for GzipChunks<I> {
    type Item = Result<Bytes, BodyError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let encoder = self.encoder.as_mut()?;
            let Some(chunk) = self.chunks.next() else {
                return self
                    .encoder
                    .take()
                    .map(|encoder| encoder.finish().map(Bytes::from).map_err(BodyError::from));
            };
            if let Err(error) = chunk.and_then(|chunk| encoder.write_all(&chunk).map_err(BodyError::from)) {
                self.encoder = None;
                return Some(Err(error));
            }
            let out = encoder.get_mut();
            if out.len() >= CHUNK_SIZE / 4 {
                return Some(Ok(std::mem::take(out).into()));
            }
        }
    }
}

struct ItemEncoder {
    kind: Arc<ServedResource>,
    format: ResponseFormat,
    include: IncludeObject,
    /// The `kind` and `apiVersion` prefix to strip from each item.
    type_meta: Option<String>,
    now: Timestamp,
}

impl ItemEncoder {
    fn new(kind: Arc<ServedResource>, format: ResponseFormat, include: IncludeObject) -> Self {
        let type_meta = match kind.custom() {
            None => Some(format!(
                "{{\"kind\":\"{}\",\"apiVersion\":\"{}\",",
                kind.info.kind,
                kind.api_version()
            )),
            Some(_) => None,
        };
        Self {
            kind,
            format,
            include,
            type_meta,
            now: Timestamp::now(),
        }
    }

    fn put(&self, entry: &StoreEntry, out: &mut Vec<u8>) -> Result<(), Error> {
        if self.format.encoding == Encoding::Protobuf {
            wire::put_bytes(out, 2, &proto_item(&self.kind, self.format.form, entry)?);
            return Ok(());
        }
        match self.format.form {
            ResponseForm::Object => {
                let json = self.kind.json(entry)?;
                // Built-in items omit their kind in a list; custom resources keep it.
                let head = self.type_meta.as_ref();
                match head.and_then(|head| json.strip_prefix(head.as_bytes())) {
                    Some(rest) => {
                        out.push(b'{');
                        out.extend_from_slice(rest);
                    }
                    None => out.extend_from_slice(&json),
                }
            }
            ResponseForm::Metadata(api_version) => {
                out.extend_from_slice(&render::metadata(entry, api_version, Encoding::Json)?)
            }
            ResponseForm::Table(api_version) => {
                let row = render::row(&self.kind, entry, self.include, api_version, self.now)?;
                serde_json::to_writer(out, &row).map_err(Error::internal)?;
            }
        }
        Ok(())
    }
}

fn json_envelope(kind: &ServedResource, form: ResponseForm, metadata: &Value) -> Vec<u8> {
    match form {
        ResponseForm::Object => format!(r#"{{"kind":"{}","apiVersion":"{}","metadata":{metadata},"items":[]}}"#, kind.info.list_kind, kind.api_version()),
        ResponseForm::Metadata(api_version) => {
            format!(r#"{{"kind":"PartialObjectMetadataList","apiVersion":"{api_version}","metadata":{metadata},"items":[]}}"#)
        }
        ResponseForm::Table(api_version) => {
            let columns = columns::of_kind(kind);
            format!(r#"{{"kind":"Table","apiVersion":"{api_version}","metadata":{metadata},"columnDefinitions":{columns},"rows":[]}}"#)
        }
    }
    .into_bytes()
}

/// The envelope up to the first item. Its length field covers everything that follows, so the sizes of all items are needed first.
fn proto_head(
    kind: &ServedResource,
    form: ResponseForm,
    entries: &[Arc<StoreEntry>],
    metadata: &Value,
) -> Result<Vec<u8>, Error> {
    if kind.custom().is_some() && !matches!(form, ResponseForm::Metadata(_)) {
        return Err(no_protobuf());
    }
    let (api_version, list_kind) = match form {
        ResponseForm::Metadata(api_version) => (api_version.to_owned(), "PartialObjectMetadataList".to_owned()),
        _ => (kind.api_version(), kind.info.list_kind.to_string()),
    };
    let list_meta = api::schema::message("k8s.io.apimachinery.pkg.apis.meta.v1.ListMeta")
        .ok_or_else(|| Error::internal("no schema for ListMeta"))?;
    let mut list = Vec::new();
    wire::put_bytes(
        &mut list,
        1,
        &codec::value_to_proto(list_meta, metadata).map_err(Error::internal)?,
    );
    let mut length = list.len();
    for entry in entries {
        let item = proto_item(kind, form, entry)?.len();
        length += 1 + varint_length(item) + item;
    }
    // runtime.Unknown: typeMeta = 1 {apiVersion = 1, kind = 2}, raw = 2.
    let mut type_meta = Vec::new();
    wire::put_bytes(&mut type_meta, 1, api_version.as_bytes());
    wire::put_bytes(&mut type_meta, 2, list_kind.as_bytes());
    let mut head = b"k8s\0".to_vec();
    wire::put_bytes(&mut head, 1, &type_meta);
    wire::put_varint(&mut head, 2 << 3 | 2);
    wire::put_varint(&mut head, length as u64);
    head.extend_from_slice(&list);
    Ok(head)
}

fn proto_item(kind: &ServedResource, form: ResponseForm, entry: &StoreEntry) -> Result<Bytes, Error> {
    if !matches!(form, ResponseForm::Metadata(_)) {
        return match kind.custom() {
            Some(_) => Err(no_protobuf()),
            None => kind.proto(entry),
        };
    }
    let mut message = Vec::new();
    wire::put_bytes(
        &mut message,
        wire::METADATA,
        wire::bytes(&entry.value, wire::METADATA).unwrap_or_default(),
    );
    Ok(message.into())
}

fn varint_length(value: usize) -> usize {
    let bits = (usize::BITS - value.leading_zeros()).max(1) as usize;
    bits.div_ceil(7)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computed_lengths_match_written_bytes() {
        for value in [0usize, 1, 127, 128, 16383, 16384, 1 << 30] {
            let mut out = Vec::new();
            wire::put_varint(&mut out, value as u64);
            assert_eq!(out.len(), varint_length(value), "{value}");
        }
    }

    #[test]
    fn gzip_round_trips() {
        let chunks: Vec<Result<Bytes, BodyError>> = (0..40).map(|i| Ok(Bytes::from(vec![i as u8; 10_000]))).collect();
        let zipped: Vec<u8> = GzipChunks {
            chunks: chunks.into_iter(),
            encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())),
        }
        .flat_map(|chunk| chunk.unwrap().to_vec())
        .collect();
        let mut back = Vec::new();
        std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(&zipped[..]), &mut back).unwrap();
        assert_eq!(back.len(), 400_000);
    }
}
