//! Running a cluster: installation, other programs on the host, readiness, crashes and security.

mod convergence;
mod exposure;
mod extensions;
mod install;
mod neighbours;
mod readiness;
mod recovery;
mod removal;
mod restarts;
mod security;
mod traffic;
mod vpn;

use svcnet_e2e::Lab;

/// When a node last renewed its Lease. `None` if it has none, or if kubectl fails.
fn lease_renewal(lab: &Lab, node: &str) -> Option<String> {
    let path = "jsonpath={.spec.renewTime}";
    let output = lab.kubectl(&["-n", "kube-node-lease", "get", "lease", node, "-o", path]);

    let time = output.out.trim();
    if !output.ok || time.is_empty() {
        return None;
    }
    Some(time.to_string())
}
