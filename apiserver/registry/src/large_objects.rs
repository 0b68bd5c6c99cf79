//! Limits and scheduling that keep large objects from starving other requests.

use std::future::poll_fn;
use std::pin::Pin;

use api::Error;
use api::codec::wire::{Payload, WireReader};
use api::schema::{FieldType, Message};
use serde_json::Value;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Limit on objects across all lists of an object. A custom resource cannot hold more even with one field each, and a
/// defaulted container takes kilobytes.
const MAX_LIST_ITEMS: usize = 200_000;
/// Deeper than any message that can be decoded.
pub(crate) const MAX_DEPTH: usize = 256;
/// Limit on the total length of all field paths, since every validation error and unknown field is reported with its
/// path. The largest CRDs use a fiftieth of it.
const MAX_TOTAL_PATH_BYTES: usize = 64 << 20;
/// Bodies of this size take long enough to process that other requests would stall.
const LARGE_BODY_BYTES: usize = 64 << 10;

/// Runs `work`, moving the thread's other tasks elsewhere if the body is large. A few large bodies must not delay small
/// requests, such as the components' Lease renewals.
pub(crate) fn block_in_place_if_large<T>(size: usize, work: impl FnOnce() -> T) -> T {
    let has_others =
        || Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() != RuntimeFlavor::CurrentThread);
    if size >= LARGE_BODY_BYTES && has_others() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Like `block_in_place_if_large`, for a future. Taking it by value would double the size of the caller's future.
pub async fn poll_in_place_if_large<T>(size: usize, mut work: Pin<&mut impl Future<Output = T>>) -> T {
    poll_fn(|cx| block_in_place_if_large(size, || work.as_mut().poll(cx))).await
}

/// Rejects an object that would need far more memory than its text once defaulted and validated.
///
/// # Errors
/// 413 if it has too many items or its field paths are too long in total.
pub(crate) fn check_complexity(object: &Value) -> Result<(), Error> {
    fn walk(value: &Value, path: usize, paths: &mut usize, items: &mut usize) {
        *paths += path;
        match value {
            Value::Array(all) => {
                *items += all.iter().filter(|item| item.is_object() || item.is_null()).count();
                all.iter().for_each(|item| walk(item, path + 3, paths, items));
            }
            Value::Object(members) => members
                .iter()
                .for_each(|(key, part)| walk(part, path + 1 + key.len(), paths, items)),
            _ => {}
        }
    }
    let (mut paths, mut items) = (0, 0);
    walk(object, 0, &mut paths, &mut items);
    if paths > MAX_TOTAL_PATH_BYTES {
        return Err(Error::too_large(format!(
            "the total length of all field paths exceeds {MAX_TOTAL_PATH_BYTES} bytes; use shorter keys"
        )));
    }
    check_items(items)
}

/// Counts a message's items before decoding it, since two bytes can expand to an item with all its default fields.
///
/// # Errors
/// 413 if there are too many.
pub(crate) fn check_message(message: &Message, bytes: &[u8]) -> Result<(), Error> {
    fn count_items(message: &Message, bytes: &[u8], depth: usize) -> usize {
        let (mut reader, mut count) = (WireReader::new(bytes), 0);
        // The decoder rejects malformed or overly deep input.
        while depth < MAX_DEPTH
            && let Ok(Some((tag, payload))) = reader.field()
        {
            if let (Some((_, field)), Payload::Bytes(bytes)) = (message.field_by_tag(tag), payload)
                && let FieldType::Message(inner) = field.ty
            {
                count += usize::from(field.repeated) + count_items(inner, bytes, depth + 1);
            }
        }
        count
    }
    match bytes.len() / 2 {
        ..=MAX_LIST_ITEMS => Ok(()),
        _ => check_items(count_items(message, bytes, 0)),
    }
}

fn check_items(items: usize) -> Result<(), Error> {
    match items {
        ..=MAX_LIST_ITEMS => Ok(()),
        _ => Err(Error::too_large(format!(
            "the object has more than {MAX_LIST_ITEMS} items across all its lists"
        ))),
    }
}
