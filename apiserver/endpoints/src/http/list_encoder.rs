//! Encodes a list item by item, so that only one chunk of it is in memory.

use api::Error;
use api::codec::{self, Encoding};
use bytes::Bytes;
use serde_json::Value;
use types::text;

use super::negotiate::{ResponseForm, ResponseFormat};

pub(super) const CHUNK_SIZE: usize = 64 << 10;

/// An iterator over the chunks of a list.
pub(crate) struct ListEncoder<I, W> {
    format: ResponseFormat,
    items: I,
    /// Appends an item as compact JSON, or as a protobuf field.
    write: W,
    head: Vec<u8>,
    /// `None` once the list has ended.
    tail: Option<Vec<u8>>,
    is_empty: bool,
}

impl<I: Iterator, W: FnMut(I::Item, &mut Vec<u8>) -> Result<(), Error>> ListEncoder<I, W> {
    /// `envelope` is the list without items: the start of a protobuf message, or JSON that ends with an empty array.
    ///
    /// # Errors
    /// If the envelope has no such array.
    pub(crate) fn new(format: ResponseFormat, envelope: Vec<u8>, items: I, write: W) -> Result<Self, Error> {
        let (head, tail) = match format.encoding {
            Encoding::Protobuf => (envelope, Vec::new()),
            _ => split_envelope(format, envelope)?,
        };
        Ok(Self {
            format,
            items,
            write,
            head,
            tail: Some(tail),
            is_empty: true,
        })
    }

    fn put(&mut self, item: I::Item, out: &mut Vec<u8>) -> Result<(), Error> {
        let is_first = std::mem::take(&mut self.is_empty);
        match self.format.encoding {
            Encoding::Json => out.push(if is_first { b'[' } else { b',' }),
            Encoding::Yaml if is_first => out.push(b'\n'),
            _ => {}
        }
        let start = out.len();
        (self.write)(item, out)?;
        match self.format.encoding {
            Encoding::Json if self.format.pretty => {
                let indented = text::indent(&out[start..]);
                out.truncate(start);
                for line in indented.split(|byte| *byte == b'\n') {
                    out.extend_from_slice(b"\n    ");
                    out.extend_from_slice(line);
                }
            }
            Encoding::Yaml => {
                let value = serde_json::from_slice(&out[start..]).map_err(Error::internal)?;
                out.truncate(start);
                out.extend_from_slice(codec::to_yaml(&Value::Array(vec![value])).as_bytes());
            }
            _ => {}
        }
        Ok(())
    }

    fn array_end(&self) -> &'static str {
        match self.format.encoding {
            Encoding::Json if self.is_empty => "[]",
            Encoding::Json if self.format.pretty => "\n  ]",
            Encoding::Json => "]",
            Encoding::Yaml if self.is_empty => " []\n",
            _ => "",
        }
    }
}

impl<I: Iterator, W: FnMut(I::Item, &mut Vec<u8>) -> Result<(), Error>> Iterator for ListEncoder<I, W> {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let tail = self.tail.take()?;
        let mut out = std::mem::take(&mut self.head);
        out.reserve(CHUNK_SIZE + CHUNK_SIZE / 4);
        while out.len() < CHUNK_SIZE {
            let Some(item) = self.items.next() else {
                out.extend_from_slice(self.array_end().as_bytes());
                out.extend_from_slice(&tail);
                return Some(Ok(out.into()));
            };
            if let Err(error) = self.put(item, &mut out) {
                return Some(Err(error));
            }
        }
        self.tail = Some(tail);
        Some(Ok(out.into()))
    }
}

/// The formatted text before and after the array of items.
fn split_envelope(format: ResponseFormat, json: Vec<u8>) -> Result<(Vec<u8>, Vec<u8>), Error> {
    // YAML has sorted keys, so other fields can follow the array.
    let (key, array) = match (format.encoding, format.form) {
        (Encoding::Yaml, ResponseForm::Table(_)) => ("\nrows:", " []\n"),
        (Encoding::Yaml, _) => ("\nitems:", " []\n"),
        _ => ("", "[]"),
    };
    let text = format.text(json.into())?;
    let text = String::from_utf8_lossy(&text);
    let (head, tail) = text
        .rsplit_once(&[key, array].concat())
        .ok_or_else(|| Error::internal("the list has no array of items"))?;
    Ok(([head, key].concat().into(), tail.into()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn chunks_equal_the_list_formatted_whole() {
        let item = json!({"items": [], "list": [1, {}], "text": "a\nitems: []\n\n"});
        for (form, key) in [
            (ResponseForm::Object, "items"),
            (ResponseForm::Table("meta.k8s.io/v1"), "rows"),
        ] {
            let list = |items: &[Value]| format!(r#"{{"apiVersion":"v1","metadata":{item},"{key}":{}}}"#, json!(items));
            for (encoding, pretty) in [
                (Encoding::Json, false),
                (Encoding::Json, true),
                (Encoding::Yaml, false),
                (Encoding::Yaml, true),
            ] {
                let mut format = ResponseFormat::JSON;
                format.form = form;
                format.encoding = encoding;
                format.pretty = pretty;
                for count in [0, 1, 2, 2000] {
                    let items = vec![item.clone(); count];
                    let write = |item, out: &mut Vec<u8>| serde_json::to_writer(out, item).map_err(Error::internal);
                    let encoder = ListEncoder::new(format, list(&[]).into(), items.iter(), write).unwrap();
                    let chunks: Bytes = encoder.flat_map(Result::unwrap).collect();
                    assert_eq!(chunks, format.text(list(&items).into()).unwrap());
                }
            }
        }
    }
}
