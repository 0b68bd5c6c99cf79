//! Each namespace's share of the ACME account and of the controller's workers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::settings::AcmeSettings;

const PERIOD: Duration = Duration::from_secs(3 * 3600);
pub(crate) const CONCURRENT_ORDERS: usize = 4;

/// Let's Encrypt allows an account 300 orders in three hours. For other CAs, the limit only stops loops.
pub(crate) fn orders_per_period(settings: &AcmeSettings) -> u32 {
    if settings.is_lets_encrypt_production() {
        100
    } else {
        1000
    }
}

#[derive(Default)]
pub(crate) struct OrderQuotas(HashMap<String, Usage>);

struct Usage {
    period_end: Instant,
    orders: u32,
    running: OrderPermit,
}

/// Held while an order runs.
pub(crate) type OrderPermit = Arc<()>;

#[derive(Debug, PartialEq)]
pub(crate) enum QuotaError {
    Busy,
    /// With the rest of the period.
    Exhausted(Duration),
}

impl OrderQuotas {
    pub(crate) fn is_busy(&self, namespace: &str) -> bool {
        self.0
            .get(namespace)
            .is_some_and(|usage| Arc::strong_count(&usage.running) > CONCURRENT_ORDERS)
    }

    pub(crate) fn start_order(&mut self, namespace: &str, limit: u32, now: Instant) -> Result<OrderPermit, QuotaError> {
        self.0.retain(|_, usage| now < usage.period_end);
        if self.is_busy(namespace) {
            return Err(QuotaError::Busy);
        }
        let usage = self.0.entry(namespace.to_owned()).or_insert_with(|| Usage {
            period_end: now + PERIOD,
            orders: 0,
            running: OrderPermit::default(),
        });
        if usage.orders >= limit {
            return Err(QuotaError::Exhausted(usage.period_end - now));
        }
        usage.orders += 1;
        Ok(usage.running.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_uses_up_only_its_own_quota() {
        let now = Instant::now();
        let mut quotas = OrderQuotas::default();
        let running = [(); CONCURRENT_ORDERS].map(|()| quotas.start_order("a", 5, now).unwrap());
        assert_eq!(quotas.start_order("a", 5, now), Err(QuotaError::Busy));
        assert!(!quotas.is_busy("b"));
        drop(running);
        quotas.start_order("a", 5, now).unwrap();
        assert_eq!(quotas.start_order("a", 5, now), Err(QuotaError::Exhausted(PERIOD)));
        quotas.start_order("b", 5, now).unwrap();
        quotas.start_order("a", 5, now + PERIOD).unwrap();
    }
}
