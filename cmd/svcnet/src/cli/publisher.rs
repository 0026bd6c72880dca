//! Lets a server offer its binary and runtime to hosts that join or upgrade.

use std::path::Path;
use std::sync::Arc;

use futures::FutureExt as _;
use svcnet_api::wellknown::{VXLAN_PORT, VXLAN_VNI, WIREGUARD_PORT};
use svcnet_apiserver::ApiServer;
use svcnet_host_kubelet::Files;
use svcnet_overlay::Mode;
use svcnet_programs::Publisher;

use super::agent::AgentFlags;
use super::build;

/// `agent` has the settings of the server's own agent, if the command has those.
pub(super) fn attach(server: ApiServer, data_dir: &Path, agent: Option<&AgentFlags>) -> ApiServer {
    let kubelet = Files::below(data_dir);
    let flags = agent.map(shared_flags).unwrap_or_default();

    let publisher = Arc::new(Publisher::new(data_dir, !build::IS_FULL, flags, move || {
        kubelet.configuration().is_some()
    }));
    server.with_installer(move |request| publisher.clone().respond(request).boxed())
}

/// Returns the non-default flags that must be the same on all nodes. The address ranges and the domain are
/// omitted, because agents receive them when they join.
fn shared_flags(agent: &AgentFlags) -> Vec<String> {
    let network = &agent.network;
    let mut flags = Vec::new();

    let overlay = network.overlay.to_string();
    if overlay != Mode::default().to_string() {
        flags.extend(["--overlay".to_string(), overlay]);
    }
    if network.vxlan_port != VXLAN_PORT {
        flags.extend(["--vxlan-port".to_string(), network.vxlan_port.to_string()]);
    }
    if network.vxlan_vni != VXLAN_VNI {
        flags.extend(["--vxlan-vni".to_string(), network.vxlan_vni.to_string()]);
    }
    if network.wireguard_port != WIREGUARD_PORT {
        flags.extend(["--wireguard-port".to_string(), network.wireguard_port.to_string()]);
    }

    let disabled = agent.disabled().join(",");
    if !disabled.is_empty() {
        flags.extend(["--disable".to_string(), disabled]);
    }
    flags
}
