//! `svcnet version`.

use std::io::{self, Write as _};

use serde::Serialize;

use super::local_agent::Output;

/// Print the version, the build (full or core) and the commit
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Output format
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    output: Output,
    /// Print only the version number
    #[arg(long, conflicts_with = "output")]
    short: bool,
    /// Accepted for compatibility with kubectl: this is always the version of the program itself
    #[arg(long, hide = true)]
    client: bool,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
struct Version {
    version: &'static str,
    /// The commit, which ends in `-modified` if the sources had uncommitted changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    commit: Option<&'static str>,
    /// A timestamp in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    commit_date: Option<&'static str>,
    platform: &'static str,
    /// The build variant, either `full` or `core`.
    build: &'static str,
}

const VERSION: Version = Version {
    version: env!("CARGO_PKG_VERSION"),
    commit: option_env!("SVCNET_COMMIT"),
    commit_date: option_env!("SVCNET_COMMIT_DATE"),
    platform: if cfg!(target_arch = "x86_64") {
        "linux/amd64"
    } else if cfg!(target_arch = "aarch64") {
        "linux/arm64"
    } else {
        "linux"
    },
    build: super::build::NAME,
};

pub(super) fn build() -> svcnet_status::Build {
    svcnet_status::Build::new(VERSION.version, VERSION.commit, VERSION.commit_date)
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    if args.short {
        writeln!(out, "{}", VERSION.version)?;
    } else if args.output == Output::Json {
        writeln!(out, "{}", serde_json::to_string_pretty(&VERSION)?)?;
    } else {
        // Scripts read the first line.
        writeln!(out, "svcnet {}", VERSION.version)?;
        if let Some(commit) = VERSION.commit
            && let Some(date) = VERSION.commit_date
        {
            writeln!(out, "commit {commit} of {date}")?;
        }
        // install.sh reads this line.
        writeln!(out, "build: {}", VERSION.build)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_build_prints_its_commit_in_json() {
        let version = Version {
            commit: Some("abc"),
            commit_date: Some("2026-01-01T00:00:00Z"),
            ..VERSION
        };

        let printed = serde_json::to_value(version).unwrap();

        assert_eq!(printed["commit"], "abc");
        assert_eq!(printed["commitDate"], "2026-01-01T00:00:00Z");
    }
}
