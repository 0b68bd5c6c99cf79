//! Keelson and upstream in turns, reported as ratios with their range.

use std::num::NonZeroUsize;

use anyhow::{Context, Result};

use crate::operations;
use crate::report::{self, number};
use crate::server::Implementation;

const DEFAULT_ROUNDS: usize = 3;

/// Less is better.
#[derive(Clone)]
pub struct Cost {
    pub name: String,
    pub unit: &'static str,
    pub value: f64,
}

impl Cost {
    /// Also shows it, as progress.
    pub fn record(name: &str, unit: &'static str, value: f64) -> Self {
        eprintln!("  {name}: {value:.1} {unit}");
        Self {
            name: name.to_owned(),
            unit,
            value,
        }
    }
}

/// The lowest, median and highest value of all rounds.
pub type Spread = [f64; 3];

pub fn spread(values: impl Iterator<Item = f64>) -> Spread {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [0, values.len() / 2, values.len() - 1].map(|index| values[index])
}

/// One round without upstream, for profiling.
pub async fn keelson_only() -> Result<()> {
    operations::measure(Implementation::Keelson).await.map(drop)
}

pub async fn run() -> Result<()> {
    let ratios = compare(&upstream_name(), operations::measure).await?;
    let ratios = Vec::from_iter(ratios.iter().map(|(name, ratio)| (name.as_str(), *ratio)));
    let path = std::env::current_exe()?.with_file_name("comparison.svg");
    std::fs::write(&path, crate::chart::render(&ratios))?;
    report::remark(&format!("\nThe chart is {}", path.display()));
    Ok(())
}

pub fn upstream_name() -> String {
    format!("Kubernetes {}", integration_tests::upstream::VERSION)
}

/// Prints a Markdown table, and returns each line's ratio. KEELSON_BENCH_ROUNDS changes the number of rounds.
pub async fn compare(
    peer: &str,
    measure: impl AsyncFn(Implementation) -> Result<Vec<Cost>>,
) -> Result<Vec<(String, Spread)>> {
    let total = round_count()?;
    let mut rounds: Vec<[Vec<Cost>; 2]> = Vec::new();
    for round in 1..=total {
        let measure = async |implementation| {
            eprintln!("round {round} of {total}: {implementation:?}");
            measure(implementation).await
        };
        rounds.push([
            measure(Implementation::Keelson).await?,
            measure(Implementation::Upstream).await?,
        ]);
    }
    Ok(print_table(peer, &rounds))
}

/// Each round has the costs of Keelson and of the peer. Returns each line's ratio.
pub fn print_table(peer: &str, rounds: &[[Vec<Cost>; 2]]) -> Vec<(String, Spread)> {
    report::remark(&format!(
        "| Cost | Keelson | {peer} | Ratio | Range |\n|---|---|---|---|---|"
    ));
    let mut ratios = Vec::new();
    for (line, Cost { name, unit, .. }) in rounds[0][0].iter().enumerate() {
        let [ours, theirs] = [0, 1].map(|side| number(spread(rounds.iter().map(|round| round[side][line].value))[1]));
        let ratio @ [low, median, high] = spread(
            rounds
                .iter()
                .map(|[ours, theirs]| theirs[line].value / ours[line].value),
        );
        report::remark(&format!(
            "| {name} | {ours} {unit} | {theirs} {unit} | {median:.1} | {low:.1} to {high:.1} |"
        ));
        ratios.push((name.clone(), ratio));
    }
    ratios
}

pub fn round_count() -> Result<usize> {
    let Ok(text) = std::env::var("KEELSON_BENCH_ROUNDS") else {
        return Ok(DEFAULT_ROUNDS);
    };
    let count: NonZeroUsize = text
        .parse()
        .context("KEELSON_BENCH_ROUNDS must be a number above zero")?;
    Ok(count.get())
}

#[cfg(test)]
mod tests {
    #[test]
    fn spread_is_lowest_median_and_highest() {
        assert_eq!(super::spread([9.0, 1.0, 2.0, 30.0, 4.0].into_iter()), [1.0, 4.0, 30.0]);
    }
}
