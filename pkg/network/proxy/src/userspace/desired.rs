//! Converts frontends to sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::socket_filter::{AllowedClients, SocketFilter};
use crate::model::{Action, Endpoint, Frontend, FrontendKey, Protocol, is_link_local};
use crate::scheduler::Scheduler;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The endpoints for pods and this node.
    pub(crate) inside: Box<[Endpoint]>,
    /// The endpoints for other clients, if policy `Local` applies to them. May be empty.
    pub(crate) outside: Option<Box<[Endpoint]>>,
    /// Endpoints that keep their clients but get no new ones.
    pub(crate) draining: Box<[Endpoint]>,
    pub(crate) scheduler: Scheduler,
    pub(crate) affinity: Option<Duration>,
}

impl Rules {
    /// Whether existing clients in the cluster may keep using that endpoint.
    pub(crate) fn keeps_internal_clients(&self, at: SocketAddr) -> bool {
        let outside = self.outside.iter().flatten();
        let mut serving = self.inside.iter().chain(outside).chain(self.draining.iter());
        serving.any(|endpoint| endpoint.at == at)
    }

    /// Whether existing clients outside the cluster may keep using that endpoint. Policy `Local` excludes the
    /// endpoints of other nodes, even draining ones.
    pub(crate) fn keeps_external_clients(&self, at: SocketAddr) -> bool {
        let Some(outside) = &self.outside else {
            return self.keeps_internal_clients(at);
        };

        let draining = self.draining.iter().filter(|endpoint| endpoint.local);
        outside.iter().chain(draining).any(|endpoint| endpoint.at == at)
    }
}

/// How to serve a frontend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DesiredFrontend {
    Relay {
        filter: SocketFilter,
        rules: Arc<Rules>,
    },
    /// Open no socket, so that the kernel refuses connections.
    Refuse,
    /// This mode cannot serve the frontend, for the given reason.
    Unsupported(&'static str),
}

impl fmt::Display for DesiredFrontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Relay { filter, rules } => {
                write!(f, "{filter}, to {} endpoints", rules.inside.len())?;
                if let Some(outside) = &rules.outside {
                    write!(f, ", external clients to {}", outside.len())?;
                }
                Ok(())
            }
            Self::Refuse => f.write_str("refused"),
            Self::Unsupported(reason) => f.write_str(reason),
        }
    }
}

/// All frontends, and the addresses that they need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Desired {
    pub(crate) frontends: BTreeMap<FrontendKey, DesiredFrontend>,
    /// The number of frontends at each address.
    pub(crate) addresses: BTreeMap<IpAddr, usize>,
}

impl Desired {
    /// Sets the addresses for node ports (`None` for all). Returns whether any changed.
    pub(crate) fn listen_at(&mut self, at: Option<&[IpAddr]>) -> bool {
        let mut changed = false;
        for (key, frontend) in &mut self.frontends {
            if let FrontendKey::NodePort { .. } = key
                && let DesiredFrontend::Relay { filter, .. } = frontend
                && filter.at.as_deref() != at
            {
                filter.at = at.map(Into::into);
                changed = true;
            }
        }
        changed
    }

    /// Adds, replaces or deletes a frontend.
    pub(crate) fn set(&mut self, key: FrontendKey, frontend: Option<DesiredFrontend>) {
        let exists = frontend.is_some();
        let existed = match frontend {
            Some(frontend) => self.frontends.insert(key, frontend).is_some(),
            None => self.frontends.remove(&key).is_some(),
        };

        let FrontendKey::Address { ip, .. } = key else {
            return;
        };

        if exists && !existed {
            *self.addresses.entry(ip).or_default() += 1;
        } else if existed && !exists {
            let remaining = self.addresses.get(&ip).map_or(0, |count| count - 1);
            if remaining == 0 {
                self.addresses.remove(&ip);
            } else {
                self.addresses.insert(ip, remaining);
            }
        }
    }
}

/// The addresses in `own` that are in these networks, sorted.
pub(crate) fn listen_at(networks: &[IpNet], own: impl IntoIterator<Item = IpAddr>) -> Box<[IpAddr]> {
    let found: BTreeSet<IpAddr> = own
        .into_iter()
        .filter(|ip| networks.iter().any(|net| net.contains(ip)) && !is_link_local(*ip))
        .collect();
    found.into_iter().collect()
}

/// Decides how to serve a frontend. `pods` are the pod CIDRs, and `node_ports` the addresses that serve node
/// ports (`None` for all).
pub(crate) fn desired_frontend(
    frontend: &Frontend,
    pods: &[IpNet],
    node_ports: Option<&[IpAddr]>,
) -> DesiredFrontend {
    if frontend.key.protocol() == Protocol::Sctp {
        return DesiredFrontend::Unsupported("userspace mode relays TCP and UDP, not SCTP");
    }

    let mut from = AllowedClients::AllClients;
    let inside = match &frontend.action {
        Action::Reject => return DesiredFrontend::Refuse,
        Action::Drop => {
            from = AllowedClients::NoClient;
            Box::default()
        }
        Action::Balance(endpoints) => endpoints.as_slice().into(),
    };
    let outside: Option<Box<[Endpoint]>> = match &frontend.outside {
        None => None,
        Some(Action::Balance(endpoints)) => Some(endpoints.as_slice().into()),
        // Clients outside the cluster are dropped in both cases: an open socket cannot refuse.
        Some(Action::Drop | Action::Reject) => {
            // Skip this if all clients are dropped anyway.
            if from == AllowedClients::AllClients {
                from = AllowedClients::Inside(pods.into());
            }
            Some(Box::default())
        }
    };

    let at = match frontend.key {
        FrontendKey::Address { .. } => None,
        FrontendKey::NodePort { .. } => node_ports.map(Into::into),
    };

    DesiredFrontend::Relay {
        filter: SocketFilter {
            sources: frontend.sources.clone(),
            from,
            at,
        },
        rules: Arc::new(Rules {
            inside,
            outside,
            draining: frontend.draining.clone(),
            scheduler: frontend.scheduler,
            affinity: frontend.affinity_seconds.map(|s| Duration::from_secs(s.into())),
        }),
    }
}
