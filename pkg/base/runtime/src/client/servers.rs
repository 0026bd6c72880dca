//! The API servers that a client knows. `transport` chooses among them.
//!
//! A kubeconfig names one server. An extension, which other clients ignore, lists all servers of the cluster:
//! ```yaml
//! clusters:
//! - name: svcnet
//!   cluster:
//!     server: https://10.0.0.1:6443
//!     tls-server-name: kubernetes.default.svc
//!     extensions:
//!     - name: svcnet.io/servers
//!       extension: ["https://10.0.0.1:6443", "https://10.0.0.2:6443"]
//! ```
//! They all present a certificate for the name in `tls-server-name`.
//!
//! An agent also stores the servers that it discovers, one URL per line, in a file next to its kubeconfig.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use http::Uri;
use kube::config::Kubeconfig;
use svcnet_files::PRIVATE;

use crate::client::kubeconfig::current_cluster;

/// The extension of a cluster in a kubeconfig.
const EXTENSION: &str = "svcnet.io/servers";
/// All servers have this name in their certificates.
pub(crate) const SERVER_NAME: &str = "kubernetes.default.svc";
/// Limits the connections that one failover opens.
const DISCOVERED_MAX: usize = 16;

/// The names or addresses of all servers of the current cluster.
pub fn hosts(kubeconfig: &Kubeconfig) -> Vec<String> {
    let first = current_cluster(kubeconfig).and_then(|cluster| cluster.server.clone());
    first
        .into_iter()
        .chain(urls(kubeconfig))
        .filter_map(|url| {
            let url: Uri = url.parse().ok()?;
            host(&url).map(str::to_string)
        })
        .collect()
}

/// The host of a URL, without the brackets of an IPv6 address.
fn host(url: &Uri) -> Option<&str> {
    Some(url.host()?.trim_matches(['[', ']']))
}

/// The servers in the extension of the current cluster.
pub(crate) fn urls(kubeconfig: &Kubeconfig) -> Vec<String> {
    current_cluster(kubeconfig)
        .and_then(|cluster| cluster.extensions.as_ref())
        .and_then(|extensions| extensions.iter().find(|extension| extension.name == EXTENSION))
        .and_then(|servers| serde_json::from_value(servers.extension.clone()).ok())
        .unwrap_or_default()
}

/// The fields of a cluster in a kubeconfig that name these servers.
pub fn fields(all: &[String]) -> serde_json::Value {
    match all {
        [first, _, ..] => serde_json::json!({
            "server": first,
            "tls-server-name": SERVER_NAME,
            "extensions": [{"name": EXTENSION, "extension": all}],
        }),
        _ => serde_json::json!({"server": all.first()}),
    }
}

/// The lines of a kubeconfig that name these servers, which are separated by commas.
pub fn lines(text: &str) -> String {
    let all: Vec<&str> = split(text).collect();
    match all[..] {
        [first, _, ..] => format!(
            "    server: {first}\n    tls-server-name: {SERVER_NAME}\n    \
             extensions:\n    - name: {EXTENSION}\n      extension: {}\n",
            serde_json::json!(all)
        ),
        _ => format!("    server: {text}\n"),
    }
}

pub fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|server| !server.is_empty())
}

/// Nodes whose source address differs from the addresses in their Node objects. Each value has the listed
/// addresses and the observed one.
pub type MovedNodes = BTreeMap<Box<str>, (Vec<IpAddr>, IpAddr)>;

/// The servers, separated by commas, with the new addresses of these nodes. `None` if none of them has moved.
pub(crate) fn replace_moved_addresses(servers: &str, nodes: &MovedNodes) -> Option<String> {
    let mut urls = Vec::new();
    let mut has_moved = false;
    for server in split(servers) {
        match moved_url(server, nodes) {
            Some(url) => {
                has_moved = true;
                urls.push(url);
            }
            None => urls.push(server.to_string()),
        }
    }

    if !has_moved {
        return None;
    }
    Some(urls.join(","))
}

/// The new URL of a server, if it is on one of these nodes.
fn moved_url(server: &str, nodes: &MovedNodes) -> Option<String> {
    let url: Uri = server.parse().ok()?;
    let ip: IpAddr = host(&url)?.parse().ok()?;
    let (_, observed) = nodes.values().find(|(listed, _)| listed.contains(&ip))?;

    let address = SocketAddr::new(*observed, url.port_u16().unwrap_or(443));
    Some(format!("{}://{address}", url.scheme_str()?))
}

/// The file with the servers that were discovered for a kubeconfig.
pub(crate) fn discovered_path(kubeconfig: &Path) -> PathBuf {
    kubeconfig.with_extension("servers")
}

/// Forgets the servers that were discovered for a kubeconfig, which now belongs to another cluster.
pub fn forget_discovered(kubeconfig: &Path) -> io::Result<()> {
    svcnet_files::remove(&discovered_path(kubeconfig))
}

/// The servers that were discovered for a kubeconfig.
pub fn discovered(kubeconfig: &Path) -> Vec<Uri> {
    read_discovered(&discovered_path(kubeconfig))
}

pub(crate) fn read_discovered(path: &Path) -> Vec<Uri> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines()
        .filter(|line| line.starts_with("https://"))
        .filter_map(|url| url.parse().ok())
        .take(DISCOVERED_MAX)
        .collect()
}

/// Writes the discovered servers, unless the file is up to date.
pub(crate) fn write_discovered(path: &Path, servers: &BTreeSet<SocketAddr>) -> io::Result<()> {
    let urls: Vec<String> = servers
        .iter()
        .map(|server| format!("https://{server}\n"))
        .collect();
    let text = urls.concat();
    if fs::read_to_string(path).is_ok_and(|stored| stored == text) {
        return Ok(());
    }

    svcnet_files::replace(path, text.as_bytes(), PRIVATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn several_servers_are_listed_in_an_extension() {
        assert_eq!(lines("https://a:6443"), "    server: https://a:6443\n");

        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters:\n- name: c\n  cluster:\n{}\
             contexts: [{{name: c, context: {{cluster: c, user: u}}}}]\nusers: [{{name: u, user: {{}}}}]\n",
            lines("https://a:6443, https://b:6443")
        );
        let kubeconfig = Kubeconfig::from_yaml(&text).unwrap();
        let cluster = kubeconfig.clusters[0].cluster.as_ref().unwrap();
        assert_eq!(cluster.server.as_deref(), Some("https://a:6443"));
        assert_eq!(cluster.tls_server_name.as_deref(), Some(SERVER_NAME));

        let servers: Vec<String> = urls(&kubeconfig);
        assert_eq!(servers, ["https://a:6443", "https://b:6443"]);
    }

    #[test]
    fn servers_are_followed_to_other_addresses() {
        let listed = vec![address("10.0.0.1"), address("fd00::1")];
        let nodes = [("n1".into(), (listed, address("10.0.0.7")))].into();
        assert_eq!(
            replace_moved_addresses("https://10.0.0.1:6443", &nodes).as_deref(),
            Some("https://10.0.0.7:6443")
        );

        let both = replace_moved_addresses("https://[fd00::1]:6443, https://10.0.0.2:6443", &nodes);
        assert_eq!(
            both.as_deref(),
            Some("https://10.0.0.7:6443,https://10.0.0.2:6443")
        );
        assert_eq!(replace_moved_addresses("https://api.test:6443", &nodes), None);
    }
}
