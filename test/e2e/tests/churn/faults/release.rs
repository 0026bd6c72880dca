//! What a release has, and what an upgrade from it may lose. test/releases/README.md has the same table.

use std::collections::BTreeSet;

use super::path::Component;
use super::topology::Name;

#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "a table of independent features")]
pub(crate) struct Release {
    /// `None` for this version.
    pub(crate) commit: Option<&'static str>,
    /// Where its documentation puts address pools.
    pub(crate) pool_namespace: &'static str,
    /// Otherwise agents join with the server's token.
    pub(crate) has_join_tokens: bool,
    pub(crate) has_ingress: bool,
    pub(crate) has_wireguard: bool,
    /// Whether it has the extensions and opt-in features of the lived-in cluster.
    pub(crate) can_be_lived_in: bool,
    /// Whether its keeper serves the ingress and WireGuard, and sends heartbeats, during a restart.
    pub(crate) hands_over_everything: bool,
    hands_over_dns: bool,
}

impl Release {
    pub(crate) const CURRENT: Self = Self {
        commit: None,
        pool_namespace: "metallb-system",
        has_join_tokens: true,
        has_ingress: true,
        has_wireguard: true,
        can_be_lived_in: true,
        hands_over_everything: true,
        hands_over_dns: true,
    };

    /// The releases that lack something. All later ones equal [`Self::CURRENT`].
    const LIMITED: [Self; 3] = [
        Self {
            commit: Some("b11d89b"),
            pool_namespace: "default",
            has_join_tokens: false,
            has_ingress: false,
            has_wireguard: false,
            can_be_lived_in: false,
            hands_over_everything: false,
            hands_over_dns: false,
        },
        Self {
            commit: Some("f3e1f0b"),
            has_join_tokens: false,
            has_wireguard: false,
            can_be_lived_in: false,
            hands_over_everything: false,
            ..Self::CURRENT
        },
        Self {
            commit: Some("4684365"),
            can_be_lived_in: false,
            hands_over_everything: false,
            ..Self::CURRENT
        },
    ];

    pub(crate) fn from_commit(commit: &str) -> Self {
        let name = include_str!("../../../../releases/list.txt")
            .lines()
            .filter_map(|line| line.get(..7))
            .find(|name| commit.starts_with(*name));
        assert!(name.is_some(), "{commit} is not in test/releases/list.txt");

        let limited = Self::LIMITED.into_iter().find(|release| release.commit == name);
        limited.unwrap_or(Self {
            commit: name,
            ..Self::CURRENT
        })
    }

    /// What a process of this release cannot hand over when it stops.
    pub(crate) fn interrupted_components(&self, node: Name) -> BTreeSet<Component> {
        let mut parts = BTreeSet::new();
        if !self.hands_over_everything {
            parts.extend([Component::Ingress(node), Component::TunnelledDatagrams(node)]);
        }
        if !self.hands_over_dns {
            parts.insert(Component::Dns(node));
        }
        parts
    }
}
