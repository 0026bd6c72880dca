//! The addresses and routes that a host needs.

use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::Link;
use svcnet_netlink::route::{PROTOCOL_SVCNET, RouteFilter};
use svcnet_netlink::rt;
use svcnet_runtime::resolv_conf::ResolvConf;

use super::AddressRole;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Links of Kubernetes networks, which may have addresses of the cluster's ranges. `*` matches any suffix.
const CLUSTER_LINKS: [&str; 15] = [
    "svcnet*",
    "kube-ipvs0",
    "nodelocaldns",
    "kube-bridge",
    "kube-dummy-if",
    "cni0",
    "cbr0",
    "flannel*",
    "cali*",
    "vxlan.calico",
    "tunl0",
    "cilium*",
    "lxc*",
    "weave",
    "antrea*",
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    pub needed: Vec<(IpAddr, AddressRole)>,
    /// The destination and link of each route.
    pub routes: Vec<(IpNet, String)>,
}

impl Host {
    /// Reads the calling thread's network namespace. `servers` are the addresses of the API servers.
    pub fn read(servers: &[IpAddr]) -> Result<Self, rt::Error> {
        let mut rtnl = Rtnl::open()?;
        // lo may have the cluster's DNS address.
        let mut links = rtnl.links()?;
        links.retain(|link| !link.loopback && !is_cluster_link(&link.name));

        let mut host = Self::default();
        for address in rtnl.addresses(None)? {
            if let Some(link) = link_name(&links, address.link) {
                host.needed.push((address.net.addr(), AddressRole::Own(link)));
            }
        }

        for route in rtnl.routes(RouteFilter::default())? {
            if route.protocol == PROTOCOL_SVCNET {
                continue;
            }
            let Some(link) = link_name(&links, route.link) else {
                continue;
            };

            if let Some(address) = route.gateway {
                let gateway = (address, AddressRole::Gateway(link.clone()));
                if !host.needed.contains(&gateway) {
                    host.needed.push(gateway);
                }
            }
            host.routes.push((route.destination, link));
        }

        let conf = ResolvConf::read(Path::new(RESOLV_CONF)).unwrap_or_default();
        let resolvers = conf
            .servers
            .iter()
            .map(|server| (server.address, AddressRole::Resolver));
        let servers = servers.iter().map(|address| (*address, AddressRole::Server));
        let remote: Vec<_> = resolvers
            .chain(servers)
            .filter(|(address, _)| host.routes_to(*address))
            .collect();
        host.needed.extend(remote);

        Ok(host)
    }

    /// Whether the host has its own route to an address. A network namespace may have none to the resolver in
    /// the /etc/resolv.conf that it shares with the host.
    fn routes_to(&self, address: IpAddr) -> bool {
        self.route_prefix_len(address).is_some() && !self.needed.iter().any(|(own, _)| *own == address)
    }

    /// The prefix length of the host's own route to an address.
    pub(super) fn route_prefix_len(&self, address: IpAddr) -> Option<u8> {
        self.routes
            .iter()
            .filter(|(net, _)| net.contains(&address))
            .map(|(net, _)| net.prefix_len())
            .max()
    }
}

fn link_name(links: &[Link], index: u32) -> Option<String> {
    let link = links.iter().find(|link| link.index == index)?;
    Some(link.name.clone())
}

fn is_cluster_link(link: &str) -> bool {
    CLUSTER_LINKS.iter().any(|name| match name.strip_suffix('*') {
        Some(start) => link.starts_with(start),
        None => link == *name,
    })
}

#[cfg(test)]
mod tests {
    use svcnet_netlink::addr::Address;
    use svcnet_netlink::link::Change;
    use svcnet_netlink::netns::OwnedNetNs;
    use svcnet_netlink::route::Route;

    use super::*;

    #[test]
    fn links_of_clusters_are_ignored() {
        for link in ["svcnet0", "kube-ipvs0", "cni0", "flannel.1", "cali1234"] {
            assert!(is_cluster_link(link), "{link}");
        }
        assert!(!is_cluster_link("eth0"));
        assert!(!is_cluster_link("docker0"));
    }

    /// Creates a bridge with an address, and returns its index.
    fn add_bridge(rtnl: &mut Rtnl, name: &str, address: &str) -> u32 {
        rtnl.add_bridge(name, None, None).unwrap();
        let link = rtnl.link(name).unwrap().unwrap().index;
        rtnl.change_link(link, &Change::up()).unwrap();

        let net = address.parse().unwrap();
        rtnl.replace_address(Address { link, net }).unwrap();
        link
    }

    fn role_of(host: &Host, address: &str) -> Option<AddressRole> {
        let address: IpAddr = address.parse().unwrap();
        let (_, role) = host.needed.iter().find(|(known, _)| *known == address)?;
        Some(role.clone())
    }

    #[test]
    fn addresses_and_gateways_are_read_from_the_kernel() {
        let netns = OwnedNetNs::unique("svcnet-host").unwrap();
        let mut rtnl = Rtnl::open_in(&netns).unwrap();
        let eth0 = add_bridge(&mut rtnl, "eth0", "10.20.0.5/8");
        add_bridge(&mut rtnl, "svcnet0", "10.244.0.1/24");

        let default = Route::via("0.0.0.0/0".parse().unwrap(), "10.100.0.1".parse().unwrap(), eth0);
        let default = Route {
            protocol: 3,
            ..default
        };
        rtnl.replace_route(default).unwrap();

        let host = netns
            .run(|| Host::read(&["10.9.0.1".parse().unwrap()]).unwrap())
            .unwrap();

        assert_eq!(
            role_of(&host, "10.20.0.5"),
            Some(AddressRole::Own("eth0".to_string()))
        );
        assert_eq!(
            role_of(&host, "10.100.0.1"),
            Some(AddressRole::Gateway("eth0".to_string()))
        );
        assert_eq!(role_of(&host, "10.9.0.1"), Some(AddressRole::Server));
        assert_eq!(role_of(&host, "10.244.0.1"), None);
        assert_eq!(host.route_prefix_len("10.9.0.1".parse().unwrap()), Some(8));
    }
}
