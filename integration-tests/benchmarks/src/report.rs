//! The printed report.

use std::io::Write;

pub struct BenchmarkResult<'a> {
    pub name: &'a str,
    pub method: String,
    pub values: Vec<Measurement>,
}

/// A measured value, and that of another program in the same run if there is one.
pub struct Measurement {
    name: String,
    ours: f64,
    upstream: Option<f64>,
}

impl Measurement {
    /// `name` includes the unit.
    pub fn new(name: impl Into<String>, ours: f64, upstream: Option<f64>) -> Self {
        Self {
            name: name.into(),
            ours,
            upstream,
        }
    }
}

pub fn heading() {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').next().unwrap_or("?");
    line(&format!(
        "{cores} cores, load average {load} at the start. The client runs on the same machine.\n"
    ));
    line(&format!("{:<34}{:>12}{:>12}{:>10}", "", "Keelson", "other", "ratio"));
}

/// Prints the name, the method and one line per value.
pub fn print(figure: &BenchmarkResult<'_>) {
    line(&format!("{}\n  {}", figure.name, figure.method));
    for value in &figure.values {
        let (upstream, ratio) = match value.upstream {
            Some(upstream) => (number(upstream), format!("{:.3}", value.ours / upstream)),
            None => ("".into(), "".into()),
        };
        let text = format!(
            "    {:<30}{:>12}{upstream:>12}{ratio:>10}",
            value.name,
            number(value.ours)
        );
        line(text.trim_end());
    }
}

pub fn remark(text: &str) {
    line(text);
}

/// A closed stdout does not stop the benchmark.
fn line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Formats with about three significant digits and thousands separators.
pub fn number(value: f64) -> String {
    if value < 100.0 {
        return if value < 10.0 {
            format!("{value:.3}")
        } else {
            format!("{value:.1}")
        };
    }
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::number;

    #[test]
    fn numbers_are_readable() {
        for (value, text) in [
            (0.0594, "0.059"),
            (18.04, "18.0"),
            (387.4, "387"),
            (111_000.0, "111,000"),
            (1e6, "1,000,000"),
        ] {
            assert_eq!(number(value), text);
        }
    }
}
