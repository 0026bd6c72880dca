//! The version of containerd's programs, which determines their flags and configuration keys.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tokio::process::Command;

use crate::subprocess;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    major: u32,
    minor: u32,
}

impl Version {
    pub(crate) const fn new(major: u32, minor: u32) -> Self {
        Self { major, minor }
    }

    /// Runs `containerd` or `ctr` with `--version`.
    pub(crate) async fn of(program: &Path) -> anyhow::Result<Self> {
        let output = subprocess::output(Command::new(program).arg("--version"), TIMEOUT).await?;
        Self::parse(&output).with_context(|| format!("{} reports no version: {output:?}", program.display()))
    }

    /// Parses `NAME PACKAGE VERSION [REVISION]`.
    fn parse(output: &str) -> Option<Self> {
        let version = output.split_whitespace().nth(2)?.trim_start_matches('v');
        let mut numbers = version.split(|character: char| !character.is_ascii_digit());
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self::new(major, minor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_upstream_and_of_distributions_are_parsed() {
        let debian = "containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1+deb12u3\n";
        assert_eq!(Version::parse(debian), Some(Version::new(1, 6)));

        let upstream = "ctr github.com/containerd/containerd/v2 v2.3.4\n";
        assert_eq!(Version::parse(upstream), Some(Version::new(2, 3)));

        assert_eq!(Version::parse("containerd"), None);
    }
}
