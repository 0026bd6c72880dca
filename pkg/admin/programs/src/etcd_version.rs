//! The versions of etcd that may run in one cluster.
//!
//! A cluster works at the minor version of its oldest member. etcd refuses to start below that version, and
//! its upgrade policy allows one minor version above it.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context as _, bail};

use crate::probe;

/// The first version with learners.
const VERSION_MIN: EtcdVersion = EtcdVersion::new(3, 4, 0);
/// etcd's guide for the upgrade to 3.6 requires this version of all members.
const UPGRADABLE_3_5: EtcdVersion = EtcdVersion::new(3, 5, 26);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EtcdVersion {
    major: u16,
    minor: u16,
    patch: u16,
}

/// Why a version cannot run beside the oldest member of a cluster, or replace it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Conflict {
    #[error("svcnet needs {VERSION_MIN} or later")]
    Unsupported,
    #[error("the cluster runs {0}, and etcd refuses a downgrade")]
    Downgrade(EtcdVersion),
    #[error("the cluster has a member with {0}, and etcd is upgraded by one minor version at a time")]
    SkipsMinor(EtcdVersion),
    #[error("the cluster has a member with {0}, which needs an upgrade to {UPGRADABLE_3_5} or later first")]
    NeedsPatch(EtcdVersion),
}

impl EtcdVersion {
    const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self { major, minor, patch }
    }

    /// Runs the program to read its version.
    pub async fn of_program(path: &Path) -> anyhow::Result<Self> {
        let version = probe::version(path, "etcd")
            .await
            .with_context(|| format!("{} does not run", path.display()))?;
        version
            .with_context(|| format!("{} reports no version", path.display()))?
            .parse()
    }

    /// Fails unless this version may join members of these versions, or replace one of them.
    pub fn check(self, members: &[Self]) -> anyhow::Result<()> {
        if let Some(conflict) = self.conflict(members) {
            bail!("etcd {self} cannot be used: {conflict}");
        }
        Ok(())
    }

    pub fn has_same_minor(self, other: Self) -> bool {
        self.major == other.major && self.minor == other.minor
    }

    fn conflict(self, members: &[Self]) -> Option<Conflict> {
        if self < VERSION_MIN {
            return Some(Conflict::Unsupported);
        }

        let oldest = *members.iter().min()?;
        if self.has_same_minor(oldest) {
            None
        } else if self < oldest {
            Some(Conflict::Downgrade(oldest))
        } else if self.major != oldest.major || self.minor - oldest.minor > 1 {
            Some(Conflict::SkipsMinor(oldest))
        } else if oldest.has_same_minor(UPGRADABLE_3_5) && oldest < UPGRADABLE_3_5 {
            Some(Conflict::NeedsPatch(oldest))
        } else {
            None
        }
    }
}

impl FromStr for EtcdVersion {
    type Err = anyhow::Error;

    /// Ignores a suffix, as in `3.7.0-rc.1`.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut numbers = text.split(['.', '-', '+', '~']).map(str::parse);
        if let Some(Ok(major)) = numbers.next()
            && let Some(Ok(minor)) = numbers.next()
            && let Some(Ok(patch)) = numbers.next()
        {
            return Ok(Self::new(major, minor, patch));
        }
        bail!("{text:?} is not a version of etcd")
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    use super::Conflict::{Downgrade, NeedsPatch, SkipsMinor, Unsupported};
    use super::*;

    fn version(text: &str) -> EtcdVersion {
        text.parse().unwrap()
    }

    fn conflict(new: &str, members: &[&str]) -> Option<Conflict> {
        let members: Vec<EtcdVersion> = members.iter().copied().map(version).collect();
        version(new).conflict(&members)
    }

    #[test]
    fn a_version_may_be_one_minor_version_above_the_oldest_member() {
        assert_eq!(conflict("3.6.8", &[]), None);
        assert_eq!(conflict("3.6.1", &["3.6.8"]), None);
        assert_eq!(conflict("3.5.0", &["3.4.23"]), None);
        assert_eq!(conflict("3.7.0-rc.1", &["3.6.8", "3.7.0"]), None);
        assert_eq!(conflict("3.6.8", &["3.7.0", "3.6.2"]), None);
        assert_eq!(conflict("3.6.8", &["3.5.26"]), None);

        assert_eq!(conflict("3.3.27", &[]), Some(Unsupported));
        assert_eq!(
            conflict("3.6.8", &["3.5.26", "3.5.25"]),
            Some(NeedsPatch(version("3.5.25")))
        );
        assert_eq!(
            conflict("3.6.8", &["3.5.30", "3.4.23"]),
            Some(SkipsMinor(version("3.4.23")))
        );
        assert_eq!(conflict("4.0.0", &["3.6.8"]), Some(SkipsMinor(version("3.6.8"))));
        assert_eq!(conflict("3.5.30", &["3.6.8"]), Some(Downgrade(version("3.6.8"))));
    }

    #[test]
    fn other_texts_are_not_versions() {
        for text in ["", "3.6", "v3.6.8", "3.6.x", "3.2147483648.0"] {
            assert!(text.parse::<EtcdVersion>().is_err(), "{text}");
        }
    }
}
