//! Which namespaces may order which hosts, and which hosts are validated by DNS-01.

use std::collections::BTreeSet;

use anyhow::ensure;
use svcnet_names::is_host;

/// Lowercase host names, each of which may be a wildcard.
pub(crate) type Hosts = BTreeSet<String>;

/// A domain, with all names and wildcards below it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Domain(String);

/// An entry of `--acme-allow`. `None` matches everything.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Grant {
    namespace: Option<String>,
    domain: Option<Domain>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Policy {
    pub(crate) dns_domains: Vec<Domain>,
    /// Without grants, every namespace may order the hosts that it holds.
    pub(crate) grants: Option<Vec<Grant>>,
}

/// Why the administrator's settings exclude a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Denial {
    NotGranted,
    WildcardWithoutDns,
}

/// The name that the CA validates for a host, which for a wildcard is its parent (RFC 8555, section 7.1.3).
pub(crate) fn validated_name(host: &str) -> &str {
    host.strip_prefix("*.").unwrap_or(host)
}

/// Whether the hosts have a wildcard that matches the host. A wildcard matches one label.
pub(crate) fn is_below_wildcard(host: &str, hosts: &Hosts) -> bool {
    match host.split_once('.') {
        Some((label, parent)) if label != "*" => hosts.contains(&format!("*.{parent}")),
        _ => false,
    }
}

impl Domain {
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let name = text.trim().trim_end_matches('.').to_ascii_lowercase();
        ensure!(
            is_host(&name),
            "{text:?} is not a domain: write one such as example.com, without a wildcard"
        );
        Ok(Self(name))
    }

    /// The domain itself and its wildcard.
    pub(crate) fn hosts(&self) -> [String; 2] {
        [self.0.clone(), format!("*.{}", self.0)]
    }

    fn contains(&self, host: &str) -> bool {
        host.strip_suffix(self.0.as_str())
            .is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
    }
}

impl Grant {
    /// Parses `[NAMESPACE=]DOMAIN`. Either part may be `*`.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        let (namespace, domain) = text.split_once('=').unwrap_or(("*", text));

        let namespace = match namespace {
            "*" => None,
            name => {
                ensure!(
                    is_host(name) && !name.contains('.') && name == name.to_ascii_lowercase(),
                    "{name:?} is not a namespace: write NAMESPACE=DOMAIN, such as shop=shop.example.com"
                );
                Some(name.to_string())
            }
        };
        let domain = match domain {
            "*" => None,
            name => Some(Domain::parse(name)?),
        };

        Ok(Self { namespace, domain })
    }

    fn allows(&self, namespace: &str, host: &str) -> bool {
        self.namespace.as_ref().is_none_or(|granted| granted == namespace)
            && self.domain.as_ref().is_none_or(|domain| domain.contains(host))
    }
}

impl Policy {
    pub(crate) fn uses_dns(&self, host: &str) -> bool {
        self.dns_domains.iter().any(|domain| domain.contains(host))
    }

    pub(crate) fn check(&self, namespace: &str, host: &str) -> Result<(), Denial> {
        if let Some(grants) = &self.grants
            && !grants.iter().any(|grant| grant.allows(namespace, host))
        {
            return Err(Denial::NotGranted);
        }

        if host.starts_with("*.") && !self.uses_dns(host) {
            return Err(Denial::WildcardWithoutDns);
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) fn hosts(names: &[&str]) -> Hosts {
    names.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_orders_only_below_its_domains() {
        let grants = ["shop=Shop.Example.com.", "apps.example.com", "admin=*"];
        let policy = Policy {
            dns_domains: vec![Domain::parse("example.com").unwrap()],
            grants: Some(grants.map(|text| Grant::parse(text).unwrap()).into()),
        };

        for (namespace, host, expected) in [
            ("shop", "shop.example.com", Ok(())),
            ("shop", "*.shop.example.com", Ok(())),
            ("shop", "*.example.com", Err(Denial::NotGranted)),
            ("shop", "workshop.example.com", Err(Denial::NotGranted)),
            ("red", "shop.example.com", Err(Denial::NotGranted)),
            ("red", "red.apps.example.com", Ok(())),
            ("admin", "example.org", Ok(())),
            ("admin", "*.example.org", Err(Denial::WildcardWithoutDns)),
        ] {
            assert_eq!(policy.check(namespace, host), expected, "{namespace} {host}");
        }
    }

    #[test]
    fn invalid_grants_are_refused() {
        for text in ["", "a=", "=a.test", "a.test=shop", "Shop=a.test", "a=*.a.test"] {
            assert!(Grant::parse(text).is_err(), "{text}");
        }
    }
}
