//! The items that differ between the two builds. `full.rs` and `network_only.rs` define the same ones, and
//! the rest of the command line calls them without knowing which file is compiled.
//!
//! The core build (`--no-default-features`) omits the lab, the workload controllers, the ingress and the
//! dashboard. It stores the same objects and parses the same configuration file, so a host can switch in
//! either direction.

#[cfg(feature = "full")]
mod full;
#[cfg(not(feature = "full"))]
mod network_only;

use svcnet_check::settings::Property;

#[cfg(feature = "full")]
pub(crate) use self::full::*;
#[cfg(not(feature = "full"))]
pub(crate) use self::network_only::*;
use crate::settings::{ConfigError, Problems};

pub(crate) const IS_FULL: bool = cfg!(feature = "full");
pub(crate) const NAME: &str = if IS_FULL { "full" } else { "core" };

/// Whether a setting has no effect in this build.
pub(super) fn is_unsupported(setting: &str) -> bool {
    !IS_FULL && Property::FullBuild.applies_to(setting)
}

fn needs_full_build(feature: &str) -> String {
    format!(
        "{feature} is not part of the core build of svcnet; install the full build (./install.sh server \
         --full, or agent --full)"
    )
}

/// Fails in the core build. `feature` names a command, role or flag.
pub(super) fn require_full(feature: &str) -> Result<(), ConfigError> {
    if IS_FULL {
        Ok(())
    } else {
        Err(ConfigError(vec![needs_full_build(feature)]))
    }
}

/// Rejects flags that this build lacks. The same settings in the environment or the file may be meant for the
/// other build, so they only produce the returned warning.
pub(super) fn check_settings(is_used: impl Fn(&str) -> bool, problems: &mut Problems<'_>) -> Option<String> {
    let mut ignored = Vec::new();
    for setting in Property::FullBuild.settings() {
        if IS_FULL || !is_used(setting) {
            continue;
        }

        if problems.sources.is_flag(setting) {
            problems.add(setting, needs_full_build("this flag"));
        } else if problems.sources.is_set(setting) {
            ignored.push(setting);
        }
    }

    if ignored.is_empty() {
        return None;
    }
    Some(format!(
        "ignoring settings that only the full build of svcnet uses: {}",
        ignored.join(", ")
    ))
}

/// Logs the result of [`check_settings`], once logging is set up.
pub(super) fn warn(warning: Option<String>) {
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
}
