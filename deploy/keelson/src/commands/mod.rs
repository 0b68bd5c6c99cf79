//! One module per command: its flags, its steps and its output.

pub mod apply;
pub mod backup;
pub mod check;
pub mod config;
pub mod console;
pub mod fencing;
pub mod image;
pub mod ingress;
pub mod init_config;
pub mod kubectl;
pub mod manifests;
pub mod member;
pub mod migrate;
pub mod pki;
pub mod reboot;
pub mod reset;
pub mod rotate_ca;
pub mod setup;
pub mod status;
pub mod support;
pub mod token;
pub mod upgrade;
pub mod user;
pub mod virtual_address;
pub mod volume;
pub mod why;
