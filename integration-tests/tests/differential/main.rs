//! Differential tests: Keelson's daemons and upstream Kubernetes' get the same input and must produce the same result.
//!
//! | variable | meaning |
//! |---|---|
//! | `KEELSON_SEED` | the first seed |
//! | `KEELSON_CASES` | the number of generated API cases, node rounds or controller scenarios |
//! | `KEELSON_UPSTREAM` | the API tests run upstream's server and check their recordings, instead of replaying them |
//! | `KEELSON_REGENERATE` | the API tests run upstream's server and rewrite their recordings |
//! | `KEELSON_SCENARIOS` | comma-separated substrings; only controller scenarios with one of them in their name run |
//! | `KEELSON_LOGS` | a directory that receives the daemons' logs of the controller tests |
//!
//! An intended difference is listed with its reason in an `accepted.rs`, and names one leaf field, list element or
//! cause. Known bugs are listed the same way in `api/open.rs`. Each run prints how often it used each entry, so that
//! unused ones can be removed.

mod api;
mod controllers;
mod diff;
mod encodings;
mod node;
mod rules;
