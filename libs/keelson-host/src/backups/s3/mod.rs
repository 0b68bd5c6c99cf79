//! Access to a bucket.

mod client;
mod settings;

pub use client::{S3Client, S3Error};
pub use settings::read_settings;
