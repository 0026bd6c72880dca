//! The files with which containers resolve names: `/etc/resolv.conf` and `/etc/hosts`.

use std::fmt::Write as _;
use std::net::IpAddr;

use svcnet_runtime::resolv_conf::ResolvConf;

use super::view::{DnsOption, DnsPolicy, PodView};

/// The limits of the C library (`MAXNS`) and of Kubernetes.
const SERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;

/// The cluster's DNS server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterDns {
    /// The server's addresses. Empty if the cluster has no DNS server.
    pub addresses: Vec<IpAddr>,
    /// The cluster domain, as in `cluster.local`.
    pub domain: String,
}

pub(crate) fn resolv_conf(view: &PodView, cluster: &ClusterDns, host: &ResolvConf) -> String {
    let spec = &view.spec;
    let uses_cluster = match spec.dns_policy {
        DnsPolicy::None | DnsPolicy::Default => false,
        DnsPolicy::ClusterFirstWithHostNet => true,
        DnsPolicy::ClusterFirst => !spec.host_network,
    };

    let mut servers = Vec::new();
    let mut searches = Vec::new();
    let mut options = Vec::new();

    if uses_cluster && !cluster.addresses.is_empty() {
        let namespace = &view.key.namespace;
        let domain = &cluster.domain;

        servers.extend(cluster.addresses.iter().map(IpAddr::to_string));
        searches.extend([
            format!("{namespace}.svc.{domain}"),
            format!("svc.{domain}"),
            domain.clone(),
        ]);
        searches.extend(host.search.iter().cloned());

        options.push(ndots_option("5".to_string()));
    } else if spec.dns_policy != DnsPolicy::None {
        servers.extend(host.servers.iter().map(|server| server.address.to_string()));
        searches.extend(host.search.iter().cloned());
        if let Some(ndots) = host.ndots {
            options.push(ndots_option(ndots.to_string()));
        }
    }

    let config = &spec.dns_config;
    servers.extend(config.nameservers.iter().cloned());
    searches.extend(config.searches.iter().cloned());

    for option in &config.options {
        options.retain(|existing| existing.name != option.name);
        options.push(option.clone());
    }

    let mut text = String::new();
    let searches = unique(searches, SEARCHES_MAX);
    if !searches.is_empty() {
        _ = writeln!(text, "search {}", searches.join(" "));
    }

    for server in unique(servers, SERVERS_MAX) {
        _ = writeln!(text, "nameserver {server}");
    }

    if !options.is_empty() {
        let options: Vec<String> = options
            .into_iter()
            .map(|DnsOption { name, value }| match value {
                Some(value) if !value.is_empty() => format!("{name}:{value}"),
                _ => name,
            })
            .collect();
        _ = writeln!(text, "options {}", options.join(" "));
    }

    text
}

fn ndots_option(value: String) -> DnsOption {
    DnsOption {
        name: "ndots".to_string(),
        value: Some(value),
    }
}

/// Removes duplicates, keeping the order, and truncates the list to `limit` items.
fn unique(list: Vec<String>, limit: usize) -> Vec<String> {
    let mut items = Vec::new();
    for item in list {
        if !items.contains(&item) && items.len() < limit {
            items.push(item);
        }
    }

    items
}

/// The FQDN of a pod with a subdomain, as in `web.db.default.svc.cluster.local`.
pub(crate) fn fqdn(view: &PodView, cluster: &ClusterDns) -> Option<String> {
    if view.spec.hostname_override.is_some() || view.spec.subdomain.is_empty() {
        return None;
    }

    Some(format!(
        "{}.{}.{}.svc.{}",
        view.hostname(),
        view.spec.subdomain,
        view.key.namespace,
        cluster.domain
    ))
}

/// Renders a pod's /etc/hosts. `host` is the node's file, which pods with `hostNetwork` share.
pub(crate) fn hosts(view: &PodView, addresses: &[IpAddr], cluster: &ClusterDns, host: &str) -> String {
    let mut text = if view.spec.host_network {
        format!("# Kubernetes-managed hosts file (host network).\n{host}")
    } else {
        let mut text = "# Kubernetes-managed hosts file.\n\
            127.0.0.1\tlocalhost\n\
            ::1\tlocalhost ip6-localhost ip6-loopback\n\
            fe00::0\tip6-localnet\n\
            fe00::0\tip6-mcastprefix\n\
            fe00::1\tip6-allnodes\n\
            fe00::2\tip6-allrouters\n"
            .to_string();

        let name = view.hostname();
        for address in addresses {
            _ = match fqdn(view, cluster) {
                Some(fqdn) => writeln!(text, "{address}\t{fqdn}\t{name}"),
                None => writeln!(text, "{address}\t{name}"),
            };
        }
        text
    };

    if !view.spec.host_aliases.is_empty() {
        text += "\n# Entries added by HostAliases.\n";
        for alias in &view.spec.host_aliases {
            _ = writeln!(text, "{}\t{}", alias.ip, alias.hostnames.join("\t"));
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::view::tests::view;
    use super::*;

    fn cluster() -> ClusterDns {
        ClusterDns {
            addresses: vec!["10.96.0.10".parse().unwrap()],
            domain: "cluster.local".to_string(),
        }
    }

    fn render(spec: Value) -> String {
        let host = ResolvConf::parse("nameserver 192.0.2.1\nsearch example.com\n");
        resolv_conf(&view(spec), &cluster(), &host)
    }

    #[test]
    fn the_policy_chooses_the_servers() {
        let cluster_conf = "search default.svc.cluster.local svc.cluster.local cluster.local example.com\n\
                     nameserver 10.96.0.10\noptions ndots:5\n";
        let host_conf = "search example.com\nnameserver 192.0.2.1\n";

        assert_eq!(render(json!({"dnsPolicy": "ClusterFirst"})), cluster_conf);
        assert_eq!(
            render(json!({"dnsPolicy": "ClusterFirst", "hostNetwork": true})),
            host_conf
        );
        assert_eq!(
            render(json!({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true})),
            cluster_conf
        );
        assert_eq!(render(json!({"dnsPolicy": "Default"})), host_conf);

        let config = json!({
            "nameservers": ["192.0.2.9"],
            "searches": ["a.example"],
            "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}],
        });
        assert_eq!(
            render(json!({"dnsPolicy": "None", "dnsConfig": config})),
            "search a.example\nnameserver 192.0.2.9\noptions ndots:2 edns0\n"
        );
    }

    #[test]
    fn a_pod_finds_itself_and_its_aliases() {
        let spec = json!({
            "hostname": "db-0",
            "subdomain": "db",
            "hostAliases": [{"ip": "192.0.2.7", "hostnames": ["a.example", "b.example"]}],
        });

        let text = hosts(&view(spec), &["10.244.1.2".parse().unwrap()], &cluster(), "");

        assert!(
            text.contains("\n10.244.1.2\tdb-0.db.default.svc.cluster.local\tdb-0\n"),
            "{text}"
        );
        assert!(text.ends_with("192.0.2.7\ta.example\tb.example\n"), "{text}");
    }

    #[test]
    fn a_hostname_override_has_no_domain() {
        let spec = json!({"hostname": "db-0", "subdomain": "db", "hostnameOverride": "a.example"});

        let text = hosts(&view(spec), &["10.244.1.2".parse().unwrap()], &cluster(), "");

        assert!(text.ends_with("\n10.244.1.2\ta.example\n"), "{text}");
    }
}
