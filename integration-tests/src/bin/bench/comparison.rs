//! Keelson and upstream in turns, reported as ratios with their range.

use anyhow::Result;

use crate::operations::{self, Cost};
use crate::report::{self, number};
use crate::server::Implementation;

const ROUNDS: usize = 3;

/// The lowest, median and highest value of all rounds.
pub type Spread = [f64; 3];

fn spread(values: impl Iterator<Item = f64>) -> Spread {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [0, values.len() / 2, values.len() - 1].map(|index| values[index])
}

/// One round without upstream, for profiling.
pub async fn keelson_only() -> Result<()> {
    operations::measure(Implementation::Keelson).await.map(drop)
}

pub async fn run() -> Result<()> {
    let mut rounds: Vec<[Vec<Cost>; 2]> = Vec::new();
    for round in 1..=ROUNDS {
        let measure = async |implementation| {
            eprintln!("round {round} of {ROUNDS}: {implementation:?}");
            operations::measure(implementation).await
        };
        rounds.push([
            measure(Implementation::Keelson).await?,
            measure(Implementation::Upstream).await?,
        ]);
    }
    report::remark(&format!(
        "| Cost | Keelson | Kubernetes {} | Ratio | Range |\n|---|---|---|---|---|",
        integration_tests::upstream::VERSION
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
        ratios.push((name.as_str(), ratio));
    }
    let path = std::env::current_exe()?.with_file_name("comparison.svg");
    std::fs::write(&path, crate::chart::render(&ratios))?;
    report::remark(&format!("\nThe chart is {}", path.display()));
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn spread_is_lowest_median_and_highest() {
        assert_eq!(super::spread([9.0, 1.0, 2.0, 30.0, 4.0].into_iter()), [1.0, 4.0, 30.0]);
    }
}
