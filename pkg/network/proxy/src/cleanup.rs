//! Removes everything that proxies have created on this host.

use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;
use crate::{mode, uplinks};

/// Removes all proxy state, and returns the modes that had left any. Must not be called while a proxy is
/// running.
pub fn cleanup(sysctls: &Sysctls) -> Result<Vec<Mode>, String> {
    let uplinks =
        uplinks::cleanup().and_then(|_| sysctls.path().parent().map_or(Ok(()), uplinks::restore_filtering));
    let uplinks = uplinks.map_err(|error| error.to_string());
    match (mode::cleanup(sysctls), uplinks) {
        (Err(modes), Err(uplinks)) => Err(format!("{modes}; {uplinks}")),
        (Err(why), Ok(())) | (Ok(_), Err(why)) => Err(why),
        (Ok(cleared), Ok(())) => Ok(cleared),
    }
}
