//! How long the certificates of daemons and administrators are valid, and when they are renewed.

use std::path::Path;

use time::Duration;

use super::Error;
use super::authority::CLOCK_SKEW;
use super::files::{read_optional, update_private};

const DEFAULT: Duration = Duration::days(365);
/// Next to the CA. It holds a number of seconds, or nothing for the default. No node can have this name.
const FILE: &str = "certificate_lifetime";
/// The longest time between two runs of keelson-renew.timer.
const TIMER_PERIOD: Duration = Duration::days(2);

/// The key `certificateLifetime`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lifetime(Option<Duration>);

impl Lifetime {
    pub(crate) fn new(configured: Option<std::time::Duration>) -> Self {
        Self(configured.and_then(|duration| duration.try_into().ok()))
    }

    /// The lifetime of the certificates that are issued in `dir`.
    pub(super) fn read(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(FILE);
        let text = read_optional(&path)?.unwrap_or_default();
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let seconds: u32 = text.trim().parse().map_err(|_| Error::Malformed {
            path,
            expected: "a number of seconds",
        })?;
        Ok(Self(Some(Duration::seconds(seconds.into()))))
    }

    pub(crate) fn write(self, dir: &Path) -> Result<(), Error> {
        if self.0.is_none() && !dir.join(FILE).exists() {
            return Ok(());
        }
        let text = self.0.map(|duration| format!("{}\n", duration.whole_seconds()));
        update_private(&dir.join(FILE), text.unwrap_or_default().as_bytes())
    }

    pub fn is_configured(self) -> bool {
        self.0.is_some()
    }

    pub fn duration(self) -> Duration {
        self.0.unwrap_or(DEFAULT)
    }

    /// Whether a certificate with this much time left is renewed.
    pub fn is_due(self, left: Duration) -> bool {
        left <= self.renew_before() || self.is_exceeded_by(left)
    }

    /// Whether a renewal also replaces a certificate with this much time left. One that it keeps must outlast the next
    /// renewal, because only the daemons' certificates trigger that.
    pub(super) fn is_reissued(self, left: Duration) -> bool {
        self.is_due(left) || (self.is_configured() && left <= self.renew_before() * 3 / 2)
    }

    /// Whether the renewal should have happened by now.
    pub fn is_late(self, left: Duration) -> bool {
        left < (self.renew_before() - TIMER_PERIOD).max(self.renew_before() / 3)
    }

    /// Whether a renewal is worth a short outage of the API.
    pub(crate) fn is_overdue(self, left: Duration) -> bool {
        left <= Duration::days(7).min(self.duration() / 4)
    }

    /// Whether a renewal is due that cannot be left to the daily timer.
    pub fn is_urgent(self, left: Duration) -> bool {
        self.is_exceeded_by(left) || self.is_late(left) || left <= self.renew_before().min(TIMER_PERIOD)
    }

    fn renew_before(self) -> Duration {
        Duration::days(30).min(self.duration() / 2)
    }

    /// Without the key, longer certificates stay, such as those that the operator has issued.
    fn is_exceeded_by(self, left: Duration) -> bool {
        self.0.is_some_and(|lifetime| left > lifetime + CLOCK_SKEW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_scale_with_the_lifetime() {
        let (days, minutes) = (Duration::days, Duration::minutes);
        let default = Lifetime::default();
        let hour = Lifetime(Some(minutes(60)));
        for (lifetime, left, expected) in [
            (default, days(3650), ""),
            (default, days(31), ""),
            (default, days(29), "reissued due"),
            (default, days(27), "reissued due urgent late"),
            (default, days(7), "reissued due urgent late overdue"),
            (hour, days(300), "reissued due urgent"),
            (hour, minutes(61), ""),
            (hour, minutes(40), "reissued"),
            (hour, minutes(30), "reissued due urgent"),
            (hour, minutes(15), "reissued due urgent overdue"),
            (hour, minutes(9), "reissued due urgent late overdue"),
        ] {
            let states = [
                ("reissued", lifetime.is_reissued(left)),
                ("due", lifetime.is_due(left)),
                ("urgent", lifetime.is_urgent(left)),
                ("late", lifetime.is_late(left)),
                ("overdue", lifetime.is_overdue(left)),
            ];
            let names = Vec::from_iter(states.iter().filter(|(_, holds)| *holds).map(|(name, _)| *name));
            assert_eq!(names.join(" "), expected, "{lifetime:?} with {left} left");
        }
    }

    #[test]
    fn certificates_follow_a_changed_lifetime() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let now = time::OffsetDateTime::UNIX_EPOCH + Duration::days(20_000);
        let specs = [crate::pki::CertificateSpec {
            file: "admin".into(),
            common_name: "admin".into(),
            organization: None,
            dns_names: Vec::new(),
            addresses: Vec::new(),
        }];
        for lifetime in [Lifetime::default(), Lifetime(Some(Duration::HOUR)), Lifetime::default()] {
            lifetime.write(directory.path())?;
            crate::pki::ensure(directory.path(), &specs, now)?;
            let certificate = crate::pki::CertificateInfo::read(&directory.path().join("admin.crt"))?;
            assert_eq!(certificate.not_after - now, lifetime.duration());
        }
        Ok(())
    }
}
