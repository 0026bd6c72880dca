//! The roles that a manifest installs.

use std::collections::BTreeSet;
use std::str::FromStr;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Overlay,
    Policy,
    Cni,
    Proxy,
    Dns,
    Announcer,
    /// Not installed by default, because clusters usually have an ingress controller.
    Ingress,
    /// Assigns LoadBalancer addresses. It is the only role that does not run on every node.
    Controller,
}

const ALL: [Role; 8] = [
    Role::Overlay,
    Role::Policy,
    Role::Cni,
    Role::Proxy,
    Role::Dns,
    Role::Announcer,
    Role::Ingress,
    Role::Controller,
];

/// The keyword for the default roles in a list.
const DEFAULT: &str = "default";

impl Role {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Overlay => "overlay",
            Self::Policy => "policy",
            Self::Cni => "cni",
            Self::Proxy => "proxy",
            Self::Dns => "dns",
            Self::Announcer => "announcer",
            Self::Ingress => "ingress",
            Self::Controller => "controller",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roles(BTreeSet<Role>);

impl Roles {
    pub(crate) fn has(&self, role: Role) -> bool {
        self.0.contains(&role)
    }

    pub(crate) fn has_any(&self, roles: &[Role]) -> bool {
        roles.iter().any(|role| self.has(*role))
    }

    pub(crate) fn has_agent(&self) -> bool {
        self.0.iter().any(|role| *role != Role::Controller)
    }

    /// The agent's roles to disable.
    pub(crate) fn disabled(&self) -> Vec<&'static str> {
        ALL.into_iter()
            .filter(|role| !matches!(role, Role::Controller | Role::Ingress) && !self.has(*role))
            .map(Role::name)
            .collect()
    }
}

impl Default for Roles {
    fn default() -> Self {
        Self(ALL.into_iter().filter(|role| *role != Role::Ingress).collect())
    }
}

impl FromStr for Roles {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let names = ALL.map(Role::name).join(", ");
        let mut roles = Self(BTreeSet::new());
        for name in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            match ALL.into_iter().find(|role| role.name() == name) {
                Some(role) => {
                    roles.0.insert(role);
                }
                None if name == DEFAULT => roles.0.extend(Self::default().0),
                None => {
                    return Err(format!(
                        "{name:?} is not a role ({names}, or {DEFAULT} for all but ingress)"
                    ));
                }
            }
        }

        if roles.0.is_empty() {
            return Err(format!("{text:?} contains no role ({names})"));
        }
        if roles.has(Role::Dns) && !roles.has(Role::Proxy) {
            return Err(
                "dns needs proxy: kube-proxy would translate the address of the cluster DNS before \
                 svcnet's server gets the query"
                    .to_string(),
            );
        }

        Ok(roles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_a_list() {
        let roles: Roles = "proxy, dns,".parse().unwrap();
        assert!(roles.has(Role::Dns));
        assert!(roles.has_agent());
        assert!(!roles.has(Role::Controller));
        assert_eq!(roles.disabled(), ["overlay", "policy", "cni", "announcer"]);

        assert!(Roles::default().disabled().is_empty());
        assert!(!Roles::default().has(Role::Ingress));

        let all: Roles = "default,ingress".parse().unwrap();
        assert!(all.has(Role::Ingress));
        assert!(all.has(Role::Controller));

        assert!(!"controller".parse::<Roles>().unwrap().has_agent());

        for (text, expected) in [
            ("", "contains no role"),
            ("proxy,coredns", "\"coredns\" is not a role (overlay,"),
            ("dns", "dns needs proxy"),
        ] {
            let error = text.parse::<Roles>().unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
