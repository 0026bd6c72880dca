//! Selects the controllers to run, by name.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use svcnet_model::wellknown::LEASE_CONTROLLER;

use crate::loadbalancer::node_addresses;

/// The controller that other distributions lack.
const LOADBALANCER: &str = "loadbalancer";
/// The values of `--only`.
const NAMES: [&str; 9] = [
    "addresses",
    "endpoints",
    LOADBALANCER,
    "namespaces",
    "node-life",
    "node-networks",
    "orphans",
    "scheduler",
    "taints",
];
/// Writes the status of the pools, from which the controller `loadbalancer` assigns addresses.
const POOL_USAGE: &str = "pool-usage";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    /// All controllers, for svcnet's own API server.
    All,
    /// Only these controllers, alongside a kube-controller-manager.
    Only(BTreeSet<&'static str>),
}

/// The error for a selection of controllers with svcnet's own API server. That server already runs all of
/// them, and a second allocator would assign addresses twice.
#[derive(Debug, thiserror::Error)]
#[error(
    "svcnet's own API server needs all controllers: omit this flag, or select another Kubernetes cluster \
        with --kubeconfig"
)]
pub struct SelectionNotSupported;

impl Selection {
    /// The controllers to run with an API server. By default, svcnet only adds those that another Kubernetes
    /// lacks.
    pub fn at_server(is_foreign: bool, selection: Option<Self>) -> Result<Self, SelectionNotSupported> {
        match selection {
            Some(_) if !is_foreign => Err(SelectionNotSupported),
            Some(selection) => Ok(selection),
            None if is_foreign => Ok(Self::Only([LOADBALANCER].into())),
            None => Ok(Self::All),
        }
    }

    pub(crate) fn runs(&self, controller: &str) -> bool {
        let name = if [POOL_USAGE, crate::names::NAME, node_addresses::NAME].contains(&controller) {
            LOADBALANCER
        } else {
            controller
        };

        match self {
            Self::All => true,
            Self::Only(names) => names.contains(name),
        }
    }

    /// Whether other controllers write to the same objects.
    pub(crate) fn is_external_cluster(&self) -> bool {
        *self != Self::All
    }

    /// The name of the Lease: each selection elects its own leader, because they cannot replace each other.
    pub fn lease(&self) -> String {
        match self {
            Self::All => LEASE_CONTROLLER.to_string(),
            Self::Only(names) => {
                let names: Vec<&str> = names.iter().copied().collect();
                format!("{LEASE_CONTROLLER}-{}", names.join("-"))
            }
        }
    }
}

impl FromStr for Selection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut names = BTreeSet::new();
        for name in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let Some(known) = NAMES.into_iter().find(|known| *known == name) else {
                return Err(format!("{name:?} is not a controller ({})", NAMES.join(", ")));
            };
            names.insert(known);
        }

        if names.is_empty() {
            return Err(format!("{text:?} selects no controller ({})", NAMES.join(", ")));
        }
        Ok(Self::Only(names))
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all"),
            Self::Only(names) => f.write_str(&Vec::from_iter(names.iter().copied()).join(",")),
        }
    }
}

#[cfg(test)]
mod tests {
    use svcnet_model::wellknown::LEASE_LOADBALANCER;

    use super::*;

    #[test]
    fn controllers_are_selected_by_name() {
        let one: Selection = "loadbalancer".parse().unwrap();
        assert_eq!(Selection::at_server(true, None).unwrap(), one);
        assert!(one.runs("loadbalancer"));
        assert!(one.runs("pool-usage"));
        assert!(!one.runs("endpoints"));
        assert_eq!(one.lease(), LEASE_LOADBALANCER);

        let two: Selection = " taints, endpoints,".parse().unwrap();
        assert_eq!(two.to_string(), "endpoints,taints");
        assert!(!two.runs("pool-usage"));
        assert_eq!(Selection::at_server(true, Some(two.clone())).unwrap(), two);

        assert_eq!(Selection::at_server(false, None).unwrap(), Selection::All);
        assert!(Selection::at_server(false, Some(two)).is_err());
        assert!(Selection::All.runs("endpoints"));
        assert!(!Selection::All.is_external_cluster());
        assert_eq!(Selection::All.lease(), "svcnet-controller");

        let unknown = "loadbalancer,endpoint".parse::<Selection>().unwrap_err();
        assert!(
            unknown.starts_with("\"endpoint\" is not a controller (addresses, endpoints,"),
            "{unknown}"
        );
        assert!(" ,".parse::<Selection>().is_err());
    }
}
