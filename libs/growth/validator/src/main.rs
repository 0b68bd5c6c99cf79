//! Applies the API server's defaults, validation and size limits for the crate `growth`. It is a program, not a
//! library, so that a change to a validation rule does not compile every daemon's tests again.
//!
//! Each line of input and output is JSON. The first line names the kind, and each later line is an object to create.
//! `libs/growth/src/kind.rs` is the other side.

mod kind;

use std::io::{self, Write};

use serde_json::{Value, json};

use kind::Kind;

fn main() -> io::Result<()> {
    let mut requests = io::stdin().lines().map(|line| io::Result::Ok(line?.parse::<Value>()?));
    let reply = |answer: Value| io::stdout().write_all(format!("{answer}\n").as_bytes());
    let Some(first) = requests.next().transpose()? else {
        return Ok(());
    };
    let kind = Kind::of(&first);
    reply(kind.describe())?;
    for object in requests {
        reply(kind.create(object?).unwrap_or_else(|errors| json!({"errors": errors})))?;
    }
    Ok(())
}
