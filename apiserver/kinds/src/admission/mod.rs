//! The admission configuration kinds and their CEL expressions.

pub mod expressions;
pub(crate) mod policies;
pub mod reserved;
mod validate;
pub(crate) mod webhooks;
