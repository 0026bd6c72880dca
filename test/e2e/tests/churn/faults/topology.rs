//! The hosts of a test cluster, and the networks that they are on.

use std::net::Ipv4Addr;

/// The name of a host, which is also that of its network namespace.
pub(crate) type Name = &'static str;

/// The server that initializes the cluster in every topology.
pub(crate) const FIRST_SERVER: Name = "n1";
/// With managed etcd, the host that joins as a fourth server and leaves again.
pub(crate) const SPARE: Name = "spare";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// `svcnet server` with its agent.
    ServerNode,
    /// `svcnet server --disable-agent`.
    ControlPlane,
    Agent,
    Etcd,
    /// The masquerading router of the site with the same name. With `random_ports`, its nodes need a relay to
    /// other sites.
    Router {
        random_ports: bool,
    },
    /// A host outside the cluster.
    Client,
    /// A host that runs nothing until it joins as a server.
    Vacant,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Host {
    pub(crate) name: Name,
    pub(crate) role: Role,
    /// The last byte of its IP and MAC addresses.
    pub(crate) number: u8,
    /// `None` on the public network.
    pub(crate) site: Option<Name>,
    /// Whether it is a server with managed etcd, or becomes one.
    pub(crate) manages_etcd: bool,
}

impl Host {
    pub(crate) fn address(&self) -> Ipv4Addr {
        match self.site {
            None => Ipv4Addr::new(172, 30, 0, self.number),
            // All sites use the same private network, as most homes do.
            Some(_) => Ipv4Addr::new(192, 168, 1, self.number),
        }
    }

    pub(crate) fn is_node(&self) -> bool {
        matches!(self.role, Role::ServerNode | Role::Agent)
    }

    pub(crate) fn is_server(&self) -> bool {
        matches!(self.role, Role::ServerNode | Role::ControlPlane)
    }

    pub(crate) fn is_etcd(&self) -> bool {
        self.role == Role::Etcd
    }

    /// Whether it is a host of the external etcd, or a server with a managed member.
    pub(crate) fn runs_etcd(&self) -> bool {
        self.is_etcd() || (self.manages_etcd && self.is_server())
    }

    pub(crate) fn is_router(&self) -> bool {
        matches!(self.role, Role::Router { .. })
    }

    pub(crate) fn runs_svcnet(&self) -> bool {
        self.is_node() || self.is_server()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Overlay {
    Vxlan,
    WireGuard,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Datastore {
    Embedded,
    Etcd,
    Managed,
}

#[derive(Debug, Clone)]
pub(crate) struct Topology {
    pub(crate) name: Name,
    pub(crate) wireguard: bool,
    pub(crate) hosts: Vec<Host>,
}

impl Topology {
    pub(crate) const NAMES: [Name; 5] = [
        "vxlan",
        "vxlan-etcd",
        "wireguard",
        "wireguard-etcd",
        "vxlan-managed",
    ];

    pub(crate) fn named(name: &str) -> Self {
        match name {
            "vxlan" => Self::new("vxlan", Overlay::Vxlan, Datastore::Embedded),
            "vxlan-etcd" => Self::new("vxlan-etcd", Overlay::Vxlan, Datastore::Etcd),
            "wireguard" => Self::new("wireguard", Overlay::WireGuard, Datastore::Embedded),
            "wireguard-etcd" => Self::new("wireguard-etcd", Overlay::WireGuard, Datastore::Etcd),
            "vxlan-managed" => Self::new("vxlan-managed", Overlay::Vxlan, Datastore::Managed),
            _ => panic!("{name:?} is not one of the topologies {:?}", Self::NAMES),
        }
    }

    fn new(name: Name, overlay: Overlay, datastore: Datastore) -> Self {
        let wireguard = overlay == Overlay::WireGuard;
        let etcd = datastore == Datastore::Etcd;
        let mut hosts = Vec::new();
        let mut add = |name, role, number, site| {
            hosts.push(Host {
                name,
                role,
                number,
                site,
                manages_etcd: false,
            });
        };

        add(FIRST_SERVER, Role::ServerNode, 11, None);
        add("n2", if etcd { Role::ServerNode } else { Role::Agent }, 12, None);
        add("client", Role::Client, 100, None);
        if etcd {
            add("control", Role::ControlPlane, 21, None);
            add("etcd1", Role::Etcd, 31, None);
            add("etcd2", Role::Etcd, 32, None);
            add("etcd3", Role::Etcd, 33, None);
        }
        if datastore == Datastore::Managed {
            add("control", Role::Vacant, 21, None);
            add(SPARE, Role::Vacant, 22, None);
        }

        if wireguard {
            add("home", Role::Router { random_ports: false }, 101, None);
            add("n3", Role::Agent, 13, Some("home"));
            add("n4", Role::Agent, 14, Some("home"));
            add("home-client", Role::Client, 98, Some("home"));
            add("shop", Role::Router { random_ports: true }, 102, None);
            add("n5", Role::Agent, 15, Some("shop"));
            add("shop-client", Role::Client, 99, Some("shop"));
        } else {
            add("n3", Role::Agent, 13, None);
            if datastore != Datastore::Embedded {
                add("n4", Role::Agent, 14, None);
            }
        }

        if datastore == Datastore::Managed {
            for host in &mut hosts {
                host.manages_etcd = [FIRST_SERVER, "n2", "control", SPARE].contains(&host.name);
            }
        }

        Self {
            name,
            wireguard,
            hosts,
        }
    }

    pub(crate) fn host(&self, name: &str) -> Host {
        *self.hosts.iter().find(|host| host.name == name).expect(name)
    }

    pub(crate) fn set_role(&mut self, name: &str, role: Role) {
        self.hosts
            .iter_mut()
            .find(|host| host.name == name)
            .expect(name)
            .role = role;
    }

    pub(crate) fn has_managed_etcd(&self) -> bool {
        self.hosts.iter().any(|host| host.manages_etcd)
    }

    pub(crate) fn select(&self, filter: impl Fn(&Host) -> bool) -> Vec<Host> {
        self.hosts.iter().copied().filter(filter).collect()
    }

    pub(crate) fn nodes(&self) -> Vec<Host> {
        self.select(Host::is_node)
    }

    /// The host outside the cluster that is on a node's own network.
    pub(crate) fn client_beside(&self, node: &Host) -> Host {
        self.select(|host| host.role == Role::Client && host.site == node.site)[0]
    }
}
