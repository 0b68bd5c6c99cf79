//! Seat allocation per level: its share of the server's seats, lending and borrowing.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LevelShare {
    /// Relative to those of the other levels.
    pub shares: u32,
    /// Percentage of its seats that other levels may borrow while they are idle.
    pub lendable: u32,
    /// Additional seats it may borrow, as a percentage of its own; unlimited if absent.
    pub borrowing: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SeatBounds {
    /// Seats without lending or borrowing.
    pub nominal: u32,
    /// Guaranteed seats.
    pub lower: u32,
    /// Maximum seats.
    pub upper: u32,
}

/// Divides the seats of the server by shares.
pub(crate) fn bounds(shares: &[LevelShare], total: u32) -> Vec<SeatBounds> {
    let sum: u64 = shares.iter().map(|share| u64::from(share.shares)).sum::<u64>().max(1);
    let percent = |of: u32, percent: u32| ((u64::from(of) * u64::from(percent) + 50) / 100) as u32;
    shares
        .iter()
        .map(|share| {
            let nominal = (u64::from(total) * u64::from(share.shares)).div_ceil(sum) as u32;
            let lower = nominal - percent(nominal, share.lendable.min(100));
            let upper = share.borrowing.map_or(total.max(nominal), |borrowing| {
                nominal.saturating_add(percent(nominal, borrowing))
            });
            SeatBounds { nominal, lower, upper }
        })
        .collect()
}

/// Divides the seats in proportion to demand, within each level's bounds. Demand counts as at least the lower bound.
pub(crate) fn fair(levels: &[(SeatBounds, f64)], total: u32) -> Vec<u32> {
    let seats = |fraction: f64| -> Vec<f64> {
        let share = |(bounds, wanted): &(SeatBounds, f64)| {
            (fraction * wanted.max(f64::from(bounds.lower))).clamp(f64::from(bounds.lower), f64::from(bounds.upper))
        };
        levels.iter().map(share).collect()
    };
    let (mut low, mut high) = (0.0, f64::from(total).max(1.0));
    for _ in 0..64 {
        let middle = (low + high) / 2.0;
        if seats(middle).iter().sum::<f64>() > f64::from(total) {
            high = middle;
        } else {
            low = middle;
        }
    }
    seats(low).into_iter().map(|seats| seats.round() as u32).collect()
}

/// Smoothed seat demand: rises immediately, decays slowly.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SeatDemand(f64);

impl SeatDemand {
    const DECAY: f64 = 0.977;

    /// Records the last period's peak demand.
    pub(crate) fn observe(&mut self, peak: u32) -> f64 {
        let peak = f64::from(peak);
        self.0 = peak.max(Self::DECAY * self.0 + (1.0 - Self::DECAY) * peak);
        self.0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn share(shares: u32, lendable: u32) -> LevelShare {
        LevelShare {
            shares,
            lendable,
            borrowing: None,
        }
    }

    #[test]
    fn default_level_seats_match_upstream() {
        // system, node-high, leader-election, workload-high, workload-low, global-default, catch-all
        let levels = [
            share(30, 33),
            share(40, 25),
            share(10, 0),
            share(40, 50),
            share(100, 90),
            share(20, 50),
            share(5, 0),
        ];
        let bounds = bounds(&levels, 600);
        assert_eq!(
            bounds.iter().map(|b| b.nominal).collect::<Vec<_>>(),
            [74, 98, 25, 98, 245, 49, 13]
        );
        assert_eq!(
            bounds.iter().map(|b| b.lower).collect::<Vec<_>>(),
            [50, 73, 25, 49, 24, 24, 13]
        );
        assert!(bounds.iter().all(|b| b.upper == 600));
        let limited = super::bounds(
            &[LevelShare {
                borrowing: Some(10),
                ..share(1, 0)
            }],
            100,
        );
        assert_eq!(limited[0].upper, 110);
    }

    #[test]
    fn busy_level_borrows_unused_seats() {
        let levels = bounds(&[share(50, 80), share(50, 80)], 100);
        assert_eq!(fair(&[(levels[0], 0.0), (levels[1], 200.0)], 100), [10, 90]);
        assert_eq!(fair(&[(levels[0], 70.0), (levels[1], 70.0)], 100), [50, 50]);
        let bound = SeatBounds { upper: 60, ..levels[1] };
        assert_eq!(fair(&[(levels[0], 0.0), (bound, 200.0)], 100)[1], 60);
    }

    #[test]
    fn demand_rises_immediately_and_decays_slowly() {
        let mut demand = SeatDemand::default();
        assert_eq!(demand.observe(100), 100.0);
        let after = demand.observe(0);
        assert!(after > 95.0 && after < 100.0);
    }

    proptest! {
        #[test]
        fn levels_stay_within_bounds_and_total(
            levels in proptest::collection::vec((1u32..100, 0u32..=100, 0u32..1000), 1..10), total in 10u32..1000,
        ) {
            let shares: Vec<LevelShare> = levels.iter().map(|(shares, lendable, _)| share(*shares, *lendable)).collect();
            let bounds = bounds(&shares, total);
            let wanted: Vec<(SeatBounds, f64)> = bounds.iter().zip(&levels).map(|(b, (.., wanted))| (*b, f64::from(*wanted))).collect();
            let seats = fair(&wanted, total);
            for (seats, bounds) in seats.iter().zip(&bounds) {
                prop_assert!(*seats >= bounds.lower && *seats <= bounds.upper);
            }
            // Shares and results are rounded, each by less than a seat.
            prop_assert!(seats.iter().sum::<u32>() <= total + 2 * levels.len() as u32);
        }
    }
}
