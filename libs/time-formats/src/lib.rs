//! Go durations and CronJob schedules: one parser shared by validation and by the controllers.

pub mod duration;
mod schedule;

pub use schedule::Schedule;
