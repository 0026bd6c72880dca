//! Reads what [`super::evaluate`] needs from the host.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use serde_json::Value;
use svcnet_netlink::link::Kind;
use svcnet_netlink::listening_process::{ListeningProcess, listening_processes};
use svcnet_netlink::nft::{NfFamily, Socket, Table};
use svcnet_netlink::{Rtnl, nft};

use super::{Observed, ObservedChain, ObservedLink, Settings};
use crate::{Error, Owner};

pub(super) fn observe(settings: &Settings) -> Result<Observed, Error> {
    Ok(Observed {
        cni: container_networks(&settings.cni_conf_dir).unwrap_or_default(),
        links: links(settings)?,
        chains: match chains(settings) {
            // Without nf_tables there are no rules.
            Err(error) if error.is_unsupported() => Vec::new(),
            other => other?,
        },
        legacy: crate::trace::legacy_policies(),
        dns: dns_port(settings),
    })
}

/// The configurations that libcni reads, with the type of their first plugin.
fn container_networks(dir: &Path) -> io::Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)?.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let extension = path.extension().unwrap_or_default();
        let is_config = ["conf", "conflist", "json"]
            .iter()
            .any(|known| extension == *known);
        // svcnet prepares its own file under a hidden name.
        if !is_config || name.starts_with(".10-svcnet") {
            continue;
        }
        let text = svcnet_text::read(&path).unwrap_or_default();
        let config: Value = serde_json::from_str(&text).unwrap_or_default();
        let plugin = config["plugins"][0]["type"].as_str().or(config["type"].as_str());
        found.push((name, plugin.unwrap_or("unknown").to_string()));
    }
    Ok(found)
}

fn links(settings: &Settings) -> Result<Vec<ObservedLink>, Error> {
    let mut rtnl = Rtnl::open()?;
    let addresses = rtnl.addresses(None)?;
    let links = rtnl.links()?.into_iter();
    let others = links.filter(|link| !link.loopback && !settings.links.contains(&link.name));
    let observed = others.map(|link| ObservedLink {
        vxlan: match &link.kind {
            Kind::Vxlan(vxlan) => Some((vxlan.vni, vxlan.port)),
            _ => None,
        },
        nets: addresses
            .iter()
            .filter(|a| a.link == link.index)
            .map(|a| a.net)
            .collect(),
        name: link.name,
    });
    Ok(observed.collect())
}

fn chains(settings: &Settings) -> Result<Vec<ObservedChain>, nft::Error> {
    let mut socket = Socket::open()?;
    let mut observed = Vec::new();
    for table in socket.all_tables()?.into_iter().map(|observed| observed.table) {
        if Owner::of(&table.name) == Owner::Svcnet {
            continue;
        }
        let naming = chains_naming_pods(&mut socket, &table, settings)?;
        let chains = socket.chains(&table)?.into_iter();
        let others = chains.filter(|chain| Owner::of(&chain.name) != Owner::Svcnet);
        observed.extend(others.map(|chain| ObservedChain {
            table: table.clone(),
            names_pods: naming.contains(&chain.name),
            hook: chain.hook_name(),
            name: chain.name,
            drops: chain.drops,
        }));
    }
    Ok(observed)
}

/// The chains with a rule that mentions a pod network or one of svcnet's links. Tables of iptables are
/// skipped: they may be long, and svcnet has its own chains there.
fn chains_naming_pods(
    socket: &mut Socket,
    table: &Table,
    settings: &Settings,
) -> Result<Vec<String>, nft::Error> {
    if matches!(&*table.name, "filter" | "nat" | "mangle" | "raw") && table.family != NfFamily::INet {
        return Ok(Vec::new());
    }
    let nets = settings.pods.iter().map(ToString::to_string);
    let names: Vec<String> = nets.chain(settings.links.iter().cloned()).collect();
    let rules = socket.rules(table)?.into_iter();
    let naming = rules.filter(|rule| {
        let text = rule.text();
        names.iter().any(|name| text.contains(name))
    });
    Ok(naming.map(|rule| rule.chain).collect())
}

/// The processes on the port of the cluster's DNS, without svcnet's own.
fn dns_port(settings: &Settings) -> Vec<ListeningProcess> {
    let addresses = settings.dns.iter().map(|address| SocketAddr::new(*address, 53));
    let mut found: Vec<ListeningProcess> = addresses.flat_map(listening_processes).collect();
    found.retain(|holder| !holder.name.starts_with("svcnet"));
    found.dedup();
    found
}
