//! keelson-agent.

mod context;
