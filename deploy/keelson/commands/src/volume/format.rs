//! Sizes, ages, progress and tables for people to read.

use jiff::Timestamp;
use keelson_api::volume_operation::Progress;
use keelson_host::system::output;

pub(super) fn size(bytes: u64) -> String {
    let mut number = bytes as f64;
    let mut unit = "B";
    for larger in ["KiB", "MiB", "GiB", "TiB", "PiB"] {
        if number >= 1024.0 {
            number /= 1024.0;
            unit = larger;
        }
    }
    let decimals = usize::from(number < 100.0 && unit != "B");
    format!("{number:.decimals$} {unit}")
}

pub(super) fn age(time: Timestamp, now: Timestamp) -> String {
    let seconds = now.duration_since(time).as_secs();
    if seconds < -60 {
        return "in the future".to_owned();
    }
    format!("{} old", output::time_span(seconds.max(0)))
}

/// For a cell of a table, such as `3d`.
pub(super) fn short_age(time: Timestamp, now: Timestamp) -> String {
    match now.duration_since(time).as_mins().max(0) {
        minutes @ ..120 => format!("{minutes}m"),
        minutes @ ..2880 => format!("{}h", minutes / 60),
        minutes => format!("{}d", minutes / 1440),
    }
}

pub(super) fn progress(progress: Progress) -> String {
    if progress.total_bytes == 0 {
        return "preparing".to_owned();
    }
    format!("{} of {}", size(progress.bytes_done), size(progress.total_bytes))
}

pub(super) fn table<const N: usize>(headings: [&str; N], body: impl Iterator<Item = [String; N]>) -> Vec<String> {
    let mut rows = vec![headings.map(str::to_owned)];
    rows.extend(body);
    let mut widths = [0; N];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

/// Text that a node wrote.
pub(super) fn untrusted(text: &str) -> String {
    output::single_line(text).chars().take(1000).collect()
}
