//! Selects the L2Advertisements for the address of a Service. Both the announcers and the commands that
//! explain why an address is not announced use this module.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

use super::{AddressRange, IPAddressPool, L2Advertisement, LegacyConfig, NamespaceEffect, RangeError, Rank};
use crate::selector::{LabelSelector, SelectorError};
use crate::types::legacy;

pub type Labels = BTreeMap<String, String>;

/// The fields of an IPAddressPool that announcers need.
#[derive(Debug, Clone, PartialEq)]
pub struct Pool {
    rank: Rank,
    ranges: Vec<AddressRange>,
    labels: Labels,
}

/// An L2Advertisement with parsed selectors.
#[derive(Debug, Clone, PartialEq)]
pub struct Advertisement {
    namespace: Box<str>,
    pools: Vec<String>,
    pool_selectors: Vec<LabelSelector>,
    service_selectors: Vec<LabelSelector>,
    node_selectors: Vec<LabelSelector>,
    /// Weights for nodes that match a selector.
    preferences: Vec<NodePreference>,
    interfaces: Vec<String>,
}

#[derive(Debug, Clone, PartialEq)]
struct NodePreference {
    weight: i64,
    selector: LabelSelector,
}

/// Why an object cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// An item of `spec.addresses` is not a range.
    #[error("spec.addresses[{0}]: {1}")]
    Range(usize, RangeError),
    #[error(transparent)]
    Selector(#[from] SelectorError),
}

/// Why the configuration allows no node to announce an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unadvertised {
    #[error("no IPAddressPool contains it")]
    NoPool,
    #[error("no L2Advertisement selects its pool")]
    NoAdvertisement,
    #[error("the serviceSelectors of its pool's L2Advertisements do not select the Service")]
    ServiceSelector,
}

fn parse_selectors(list: &[meta::LabelSelector]) -> Result<Vec<LabelSelector>, SelectorError> {
    list.iter().map(LabelSelector::try_from).collect()
}

/// Whether any selector matches. An empty list matches everything.
pub(super) fn matches_any(selectors: &[LabelSelector], labels: &Labels) -> bool {
    selectors.is_empty() || selectors.iter().any(|s| s.matches_labels(Some(labels)))
}

impl Pool {
    /// `None` if the object has no effect.
    pub fn read(pool: &IPAddressPool) -> Result<Option<Self>, Invalid> {
        let rank = Rank::of(&pool.metadata);
        if rank.namespace_effect() == NamespaceEffect::Ignored {
            return Ok(None);
        }

        Ok(Some(Self {
            rank,
            ranges: pool
                .ranges()
                .map_err(|(index, error)| Invalid::Range(index, error))?,
            labels: pool.metadata.labels.clone().unwrap_or_default(),
        }))
    }

    /// The pool that an address belongs to.
    pub fn of<'a>(pools: impl IntoIterator<Item = &'a Self>, address: IpAddr) -> Option<&'a Self> {
        pools
            .into_iter()
            .filter(|pool| pool.contains(address))
            .min_by_key(|pool| &pool.rank)
    }

    pub(super) fn contains_network(&self, network: ipnet::IpNet) -> bool {
        self.ranges
            .iter()
            .any(|range| range.contains(network.network()) && range.contains(network.broadcast()))
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }
}

impl Advertisement {
    /// `None` if the object has no effect.
    pub fn read(advertisement: &L2Advertisement) -> Result<Option<Self>, Invalid> {
        if NamespaceEffect::of(&advertisement.metadata) == NamespaceEffect::Ignored {
            return Ok(None);
        }

        let spec = &advertisement.spec;
        Ok(Some(Self {
            namespace: advertisement
                .metadata
                .namespace
                .as_deref()
                .unwrap_or_default()
                .into(),
            pools: spec.ip_address_pools.clone(),
            pool_selectors: parse_selectors(&spec.ip_address_pool_selectors)?,
            service_selectors: parse_selectors(&spec.service_selectors)?,
            node_selectors: parse_selectors(&spec.node_selectors)?,
            preferences: spec
                .preferred_node_selectors
                .iter()
                .map(|preferred| {
                    Ok(NodePreference {
                        weight: i64::from(preferred.weight),
                        selector: LabelSelector::try_from(&preferred.preference)?,
                    })
                })
                .collect::<Result<_, SelectorError>>()?,
            interfaces: spec.interfaces.clone(),
        }))
    }

    /// The links to announce on. Empty means all links.
    pub fn interfaces(&self) -> &[String] {
        &self.interfaces
    }

    /// Whether a node with these labels may announce.
    pub fn selects_node(&self, node: &Labels) -> bool {
        matches_any(&self.node_selectors, node)
    }

    pub fn has_preferences(&self) -> bool {
        !self.preferences.is_empty()
    }

    /// The sum of the matching weights for a node with these labels, or 0 if the node may not announce.
    pub fn preference(&self, node: &Labels) -> i64 {
        if self.preferences.is_empty() || !self.selects_node(node) {
            return 0;
        }

        self.preferences
            .iter()
            .filter(|preference| preference.selector.matches_labels(Some(node)))
            .map(|preference| preference.weight)
            .sum()
    }

    pub(super) fn selects_service(&self, service: &Labels) -> bool {
        matches_any(&self.service_selectors, service)
    }

    /// Whether it selects the pool. Without names and selectors, it selects every pool in its namespace.
    pub(super) fn selects_pool(&self, pool: &Pool) -> bool {
        if *self.namespace != *pool.rank.namespace() {
            return false;
        }
        if self.pools.is_empty() && self.pool_selectors.is_empty() {
            return true;
        }

        self.pools.iter().any(|name| name == pool.rank.name())
            || self
                .pool_selectors
                .iter()
                .any(|selector| selector.matches_labels(Some(&pool.labels)))
    }
}

/// The pools in order of precedence, each with the advertisements that select it.
#[derive(Debug, Default)]
pub struct Coverage<'a> {
    pools: Vec<(&'a Pool, Vec<&'a Advertisement>)>,
}

impl<'a> Coverage<'a> {
    /// Adds the pools and advertisements of one source. Advertisements select pools of their own source only.
    /// An address in several sources belongs to the one that was added first.
    pub fn add(
        &mut self,
        pools: impl IntoIterator<Item = &'a Pool>,
        advertisements: impl IntoIterator<Item = &'a Advertisement> + Clone,
    ) {
        let start = self.pools.len();
        self.pools.extend(pools.into_iter().map(|pool| {
            let matching = advertisements
                .clone()
                .into_iter()
                .filter(|advertisement| advertisement.selects_pool(pool))
                .collect();
            (pool, matching)
        }));
        self.pools[start..].sort_by(|(a, _), (b, _)| a.rank.cmp(&b.rank));
    }

    /// The advertisements for an address of a Service with these labels: at least one.
    pub fn of(&self, address: IpAddr, service: &Labels) -> Result<Vec<&'a Advertisement>, Unadvertised> {
        let (_, advertisements) = self
            .pools
            .iter()
            .find(|(pool, _)| pool.contains(address))
            .ok_or(Unadvertised::NoPool)?;
        if advertisements.is_empty() {
            return Err(Unadvertised::NoAdvertisement);
        }

        let matching: Vec<_> = advertisements
            .iter()
            .copied()
            .filter(|advertisement| advertisement.selects_service(service))
            .collect();
        if matching.is_empty() {
            return Err(Unadvertised::ServiceSelector);
        }
        Ok(matching)
    }
}

/// The complete announcement configuration.
#[derive(Debug, Default)]
pub struct Announcing {
    /// The custom resources, then the legacy ConfigMap.
    sources: [Source; 2],
}

#[derive(Debug, Default)]
struct Source {
    pools: Vec<Pool>,
    advertisements: Vec<Advertisement>,
}

impl Announcing {
    /// Reads the objects and the older ConfigMap, and skips invalid ones.
    pub fn read(
        pools: &[IPAddressPool],
        advertisements: &[L2Advertisement],
        config: Option<&ConfigMap>,
    ) -> Self {
        let legacy = config
            .and_then(|map| LegacyConfig::read(map).ok())
            .unwrap_or_default();

        Self {
            sources: [
                read_source(pools, advertisements),
                read_source(&legacy.pools, &legacy.advertisements),
            ],
        }
    }

    /// The Service's first LoadBalancer address that no node may announce, and the reason.
    pub fn first_unadvertised(&self, service: &Service) -> Option<(IpAddr, Unadvertised)> {
        let spec = service.spec.as_ref()?;
        if spec.type_.as_deref() != Some("LoadBalancer") || spec.load_balancer_class.is_some() {
            return None;
        }

        let mut coverage = Coverage::default();
        for source in &self.sources {
            coverage.add(&source.pools, &source.advertisements);
        }

        let labels = service.metadata.labels.clone().unwrap_or_default();
        let balancer = service.status.as_ref()?.load_balancer.as_ref()?;
        balancer
            .ingress
            .iter()
            .flatten()
            .filter_map(|ingress| ingress.ip.as_deref())
            .filter_map(legacy::address)
            .find_map(|address| {
                let reason = coverage.of(address, &labels).err()?;
                Some((address, reason))
            })
    }
}

/// Skips invalid objects, and those without effect.
fn read_source(pools: &[IPAddressPool], advertisements: &[L2Advertisement]) -> Source {
    let pools = pools
        .iter()
        .filter_map(|pool| Pool::read(pool).ok().flatten())
        .collect();
    let advertisements = advertisements
        .iter()
        .filter_map(|advertisement| Advertisement::read(advertisement).ok().flatten())
        .collect();
    Source {
        pools,
        advertisements,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pool(namespace: &str, name: &str, range: &str) -> IPAddressPool {
        serde_json::from_value(json!({
            "metadata": {"namespace": namespace, "name": name, "labels": {"pool": name}},
            "spec": {"addresses": [range]},
        }))
        .unwrap()
    }

    fn advertisement(namespace: &str, spec: Value) -> L2Advertisement {
        serde_json::from_value(json!({"metadata": {"namespace": namespace, "name": "l2"}, "spec": spec}))
            .unwrap()
    }

    fn service(exposure: &str) -> Service {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "labels": {"exposure": exposure}},
            "spec": {"type": "LoadBalancer"},
            "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}},
        }))
        .unwrap()
    }

    fn unadvertised_reason(pools: &[IPAddressPool], spec: Value, exposure: &str) -> Option<Unadvertised> {
        let config = Announcing::read(pools, &[advertisement("metallb-system", spec)], None);
        config
            .first_unadvertised(&service(exposure))
            .map(|(_, reason)| reason)
    }

    #[test]
    fn selectors_choose_pools_and_services() {
        let pools = [pool("metallb-system", "first", "10.0.0.0/24")];
        let public = json!({"serviceSelectors": [{"matchLabels": {"exposure": "public"}}]});
        assert_eq!(unadvertised_reason(&pools, public.clone(), "public"), None);
        assert_eq!(
            unadvertised_reason(&pools, public, "private"),
            Some(Unadvertised::ServiceSelector)
        );

        let other = json!({"ipAddressPools": ["second"]});
        assert_eq!(
            unadvertised_reason(&pools, other, "public"),
            Some(Unadvertised::NoAdvertisement)
        );
        assert_eq!(
            unadvertised_reason(&[], json!({}), "public"),
            Some(Unadvertised::NoPool)
        );
    }

    #[test]
    fn pools_in_metallb_system_take_precedence() {
        let pools = [
            pool("a", "first", "10.0.0.0/24"),
            pool("metallb-system", "first", "10.0.0.0/24"),
        ];
        let advertisements = [advertisement("a", json!({}))];

        let omitted = Announcing::read(&pools, &advertisements, None).first_unadvertised(&service("public"));
        assert_eq!(
            omitted.map(|(_, reason)| reason),
            Some(Unadvertised::NoAdvertisement)
        );

        let omitted =
            Announcing::read(&pools[..1], &advertisements, None).first_unadvertised(&service("public"));
        assert_eq!(
            omitted, None,
            "a pool elsewhere stays in effect until it is moved"
        );
    }

    fn score(advertisement: &Advertisement, labels: &[(&str, &str)]) -> i64 {
        let labels = labels
            .iter()
            .map(|(key, value)| ((*key).to_string(), (*value).to_string()))
            .collect();
        advertisement.preference(&labels)
    }

    #[test]
    fn weights_add_up_for_nodes_that_may_announce() {
        let spec = json!({
            "nodeSelectors": [{"matchLabels": {"role": "lb"}}],
            "preferredNodeSelectors": [
                {"weight": 60, "preference": {"matchLabels": {"zone": "a"}}},
                {"weight": 50, "preference": {"matchLabels": {"fast": "yes"}}},
            ],
        });
        let parsed = Advertisement::read(&advertisement("metallb-system", spec))
            .unwrap()
            .unwrap();

        assert_eq!(
            score(&parsed, &[("role", "lb"), ("zone", "a"), ("fast", "yes")]),
            110
        );
        assert_eq!(score(&parsed, &[("role", "lb"), ("zone", "a")]), 60);
        assert_eq!(score(&parsed, &[("role", "lb")]), 0);
        assert_eq!(
            score(&parsed, &[("zone", "a")]),
            0,
            "nodeSelectors exclude this node"
        );
    }
}
