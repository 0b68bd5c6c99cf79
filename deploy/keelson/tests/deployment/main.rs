//! Checks what is shipped: the programs, their systemd units and the monitoring rules.

mod cli;
mod prometheus;
mod units;
