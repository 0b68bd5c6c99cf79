//! Types shared by the parts of kube-apiserver: users and requests, strategies, fields and validation errors, tables
//! and bodies.

pub mod access;
pub mod body;
pub mod deadline;
mod error_list;
pub mod errors;
pub mod field;
pub mod header_values;
pub mod meta;
pub mod objects;
pub mod options;
pub mod raw_fields;
pub mod rules;
pub mod strategy;
pub mod table;
pub mod text;
pub mod versions;
pub mod wire;
pub mod workload_size;
