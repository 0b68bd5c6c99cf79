//! Large objects, which must not keep a server from answering others.

use std::future::poll_fn;
use std::pin::pin;

use api::Error;
use serde_json::Value;
use tokio::runtime::{Handle, RuntimeFlavor};

/// The paths of all values of an object together, bytes. The largest definitions have a fiftieth of it.
const PATHS: usize = 64 << 20;
/// From this size on, in bytes, work on a body takes long enough for others to wait for it.
const LARGE: usize = 64 << 10;

/// Does the work that a body of this size takes. The requests that share its thread go on elsewhere meanwhile: a few large bodies must not keep small requests, and the
/// Leases by which the suite's daemons live, from being answered.
pub fn aside<T>(size: usize, work: impl FnOnce() -> T) -> T {
    let has_others =
        || Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() != RuntimeFlavor::CurrentThread);
    if size >= LARGE && has_others() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// The same for work that waits in between.
pub async fn all_aside<T>(size: usize, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|cx| aside(size, || work.as_mut().poll(cx))).await
}

/// Every fault and every unknown field is told with its path, so one long key above a long list would be more than a machine's memory.
///
/// # Errors
/// 413 for an object whose paths are too long together.
pub fn check_paths(object: &Value) -> Result<(), Error> {
    fn sum(value: &Value, path: usize) -> usize {
        path + match value {
            Value::Array(items) => items.iter().map(|item| sum(item, path + 3)).sum(),
            Value::Object(members) => members.iter().map(|(key, part)| sum(part, path + 1 + key.len())).sum(),
            _ => 0,
        }
    }
    match sum(object, 0) {
        ..=PATHS => Ok(()),
        _ => Err(Error::too_large(format!(
            "the paths of all fields together are longer than {PATHS} bytes; use shorter keys"
        ))),
    }
}
