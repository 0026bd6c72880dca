//! Waits for the services of this host after a start or restart.

use std::time::{Duration, Instant};

use anyhow::ensure;
use svcnet_host_kubelet::inspect::{NodeRuntime, Probe};

use super::Host;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until svcnet is ready, and optionally the kubelet.
pub(crate) fn wait(host: &Host, timeout: Duration, with_kubelet: bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;

    // The Node may still have the status that the previous kubelet reported.
    let is_kubelet_missing = with_kubelet && !wait_for_kubelet_response(host, deadline)?;

    // Its error comes first, because it can name the role that the kubelet is waiting for.
    host.own_binary()
        .wait(deadline.saturating_duration_since(Instant::now()), with_kubelet)?;
    ensure!(!is_kubelet_missing, "the kubelet does not respond");
    Ok(())
}

/// Returns false after the deadline. A kubelet that cannot be probed is left to its Node's status.
fn wait_for_kubelet_response(host: &Host, deadline: Instant) -> anyhow::Result<bool> {
    let settings = host.settings()?;
    let Some(runtime) = NodeRuntime::find(settings.data_dir(), settings.run_dir()) else {
        return Ok(true);
    };

    while matches!(
        runtime.probe_kubelet(PROBE_TIMEOUT),
        Probe::Refused | Probe::TimedOut
    ) {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}
