//! Text that is computed from a pod: `$(VAR)` references and the downward API, for variables, commands and volumes.

pub mod budget;
pub mod expand;
pub mod field;
