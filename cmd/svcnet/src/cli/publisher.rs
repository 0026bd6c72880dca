//! Lets a server offer its binary and runtime to hosts that join or upgrade.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt as _;
use svcnet_api::wellknown::{VXLAN_PORT, VXLAN_VNI, WIREGUARD_PORT};
use svcnet_apiserver::ApiServer;
use svcnet_host_kubelet::Files;
use svcnet_overlay::Mode;
use svcnet_programs::{ManagedEtcd, Publisher};

use super::agent::AgentFlags;
use super::build;
use super::shared_settings::SharedSettings;
use crate::settings::SettingSources;

/// `agent` has the settings of the server's own agent, if the command has those.
pub(super) fn attach(server: ApiServer, data_dir: &Path, agent: Option<&AgentFlags>) -> ApiServer {
    serve(server, publisher(data_dir, agent))
}

/// Like [`attach`], for `svcnet server`, which additional servers can join if it has managed etcd.
pub(super) fn attach_to_server(
    server: ApiServer,
    data_dir: &Path,
    agent: &AgentFlags,
    sources: &SettingSources,
) -> anyhow::Result<ApiServer> {
    let mut publisher = publisher(data_dir, Some(agent));
    if svcnet_etcd::Directory::new(data_dir).is_member() {
        let etcd = managed_etcd(data_dir, sources)?;
        publisher = publisher.with_etcd(etcd);
    }
    Ok(serve(server, publisher))
}

fn publisher(data_dir: &Path, agent: Option<&AgentFlags>) -> Publisher {
    let kubelet = Files::below(data_dir);
    let flags = agent.map(shared_flags).unwrap_or_default();

    Publisher::new(data_dir, !build::IS_FULL, flags, move || {
        kubelet.configuration().is_some()
    })
}

fn serve(server: ApiServer, publisher: Publisher) -> ApiServer {
    let publisher = Arc::new(publisher);
    server.with_installer(move |request| publisher.clone().respond(request).boxed())
}

fn managed_etcd(data_dir: &Path, sources: &SettingSources) -> anyhow::Result<ManagedEtcd> {
    let args: Vec<OsString> = env::args_os().collect();
    let shared = SharedSettings::read(sources, &args)?;

    let path = data_dir.to_path_buf();
    let mut etcd = ManagedEtcd::new(data_dir, move || member_versions(path.clone()).boxed());
    etcd.flags = shared.flags;
    etcd.files = shared.files;
    etcd.program = shared.etcd_path.map(PathBuf::from);
    Ok(etcd)
}

async fn member_versions(data_dir: PathBuf) -> Vec<String> {
    let Ok(Some(report)) = svcnet_etcd::inspect(&data_dir).await else {
        return Vec::new();
    };
    report.members.into_iter().map(|member| member.version).collect()
}

/// Returns the non-default flags that must be the same on all nodes. The address ranges and the domain are
/// omitted, because agents receive them when they join.
fn shared_flags(agent: &AgentFlags) -> Vec<String> {
    let network = &agent.network;
    let mut flags = Vec::new();

    if network.overlay != Mode::default() {
        flags.extend(["--overlay".to_string(), network.overlay.to_string()]);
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
