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

/// The flags in which all nodes must agree, unless they have their defaults. Agents learn the address ranges
/// and the domain when they join.
fn shared_flags(agent: &AgentFlags) -> Vec<String> {
    let network = &agent.network;
    let settings = [
        (
            "overlay",
            network.overlay.to_string(),
            Mode::default().to_string(),
        ),
        (
            "vxlan-port",
            network.vxlan_port.to_string(),
            VXLAN_PORT.to_string(),
        ),
        ("vxlan-vni", network.vxlan_vni.to_string(), VXLAN_VNI.to_string()),
        (
            "wireguard-port",
            network.wireguard_port.to_string(),
            WIREGUARD_PORT.to_string(),
        ),
        ("disable", agent.disabled().join(","), String::new()),
    ];

    let mut flags = Vec::new();
    for (name, value, default) in settings {
        if value != default {
            flags.extend([format!("--{name}"), value]);
        }
    }
    flags
}
