//! Removes everything that proxies have created on this host.

use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;
use crate::{mode, uplinks};

/// Removes all proxy state, and returns the modes that had left any. Must not be called while a proxy is
/// running.
pub fn cleanup(sysctls: &Sysctls) -> Result<Vec<Mode>, String> {
    let uplinks = cleanup_uplinks(sysctls);
    let modes = mode::cleanup(sysctls);

    match (modes, uplinks) {
        (Err(modes), Err(uplinks)) => Err(format!("{modes}; {uplinks}")),
        (Err(error), Ok(())) | (Ok(_), Err(error)) => Err(error.to_string()),
        (Ok(cleared), Ok(())) => Ok(cleared),
    }
}

fn cleanup_uplinks(sysctls: &Sysctls) -> anyhow::Result<()> {
    uplinks::cleanup()?;
    if let Some(directory) = sysctls.path().parent() {
        uplinks::restore_filtering(directory)?;
    }
    Ok(())
}
