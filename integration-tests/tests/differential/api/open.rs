//! Differences from upstream's API server that are bugs of ours and are not fixed yet.

use super::accepted::Exchange;
use crate::rules::Rule;

pub const OPEN: &[Rule<Exchange>] = &[];
