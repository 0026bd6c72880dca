//! Topology hints for Services with the annotation `service.kubernetes.io/topology-mode: Auto`: each zone
//! gets endpoints in proportion to the CPUs of its nodes, and no endpoint gets more than 20 % of load above
//! its share (k8s.io/endpointslice, topologycache). Existing hints within that limit stay, so that one more
//! pod or node does not change all of them.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use svcnet_model::read::node;
use svcnet_model::types::canonical_quantity;
use svcnet_model::wellknown::ROLE_SERVER;

use super::desired::Group;
use super::model::{Endpoint, Family, Hints};
use crate::pods::has_role;

/// Load above its share that an endpoint may get (`overloadThreshold`).
const OVERLOAD_MAX: f64 = 0.2;
/// Nodes with one of these labels run no user workloads.
const LABELS_EXCLUDED: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];

/// Why a Service gets no hints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HintsDisabledReason {
    /// A ready node has no zone or no CPUs.
    InsufficientNodeInfo,
    OneZone,
    /// Fewer ready endpoints than zones.
    InsufficientEndpoints {
        endpoints: usize,
        zones: usize,
    },
    Overload {
        endpoints: usize,
        zones: usize,
    },
    EndpointWithoutZone,
}

/// The messages are those of Kubernetes.
impl fmt::Display for HintsDisabledReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InsufficientNodeInfo => f.write_str(
                "Insufficient Node information: allocatable CPU or zone not specified on one or more nodes",
            ),
            Self::OneZone => f.write_str("Nodes only ready in one zone"),
            Self::InsufficientEndpoints { endpoints, zones } => {
                write!(
                    f,
                    "Insufficient number of endpoints ({endpoints} endpoints, {zones} zones)"
                )
            }
            Self::Overload { endpoints, zones } => write!(
                f,
                "Minimum allocation of required endpoints exceeds endpoint overload threshold ({endpoints} \
                 endpoints, {zones} zones)"
            ),
            Self::EndpointWithoutZone => f.write_str("One or more endpoints do not have a zone specified"),
        }
    }
}

/// The zone of a node, and its part of the zone's capacity.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NodeZone {
    pub(super) zone: Option<String>,
    /// `None` for a node that is excluded or not ready.
    millicpus: Option<u64>,
}

impl NodeZone {
    pub(super) fn of(node: &Node) -> Self {
        let millicpus = if node::is_ready(node) && !is_excluded(node) {
            let cpu = node::allocatable(node).and_then(|all| millicpus(&all.get("cpu")?.0));
            Some(cpu.unwrap_or_default())
        } else {
            None
        };

        Self {
            zone: node::zone(node).map(str::to_string),
            millicpus,
        }
    }
}

/// svcnet's servers run workloads like other nodes, so the label that they set on their own Nodes does not
/// count.
fn is_excluded(node: &Node) -> bool {
    let is_server = has_role(node, ROLE_SERVER);
    let [control_plane, master] = LABELS_EXCLUDED.map(|label| node.labels().get(label));
    let is_own_label = is_server && control_plane.is_some_and(|value| value == "true");
    master.is_some() || (control_plane.is_some() && !is_own_label)
}

fn millicpus(quantity: &str) -> Option<u64> {
    let text = canonical_quantity(quantity).ok()?;
    match text.strip_suffix('m') {
        Some(number) => number.parse().ok(),
        None => text.parse::<u64>().ok()?.checked_mul(1000),
    }
}

/// Each zone's share of the cluster's CPUs.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ZoneCapacity(Result<BTreeMap<String, f64>, HintsDisabledReason>);

impl ZoneCapacity {
    pub(super) fn of<'a>(node_zones: impl IntoIterator<Item = &'a NodeZone>) -> Self {
        let mut by_zone: BTreeMap<String, u64> = BTreeMap::new();
        for node_zone in node_zones {
            match (node_zone.millicpus, &node_zone.zone) {
                (None, _) => {}
                (Some(0), _) | (_, None) => return Self(Err(HintsDisabledReason::InsufficientNodeInfo)),
                (Some(cpus), Some(zone)) => *by_zone.entry(zone.clone()).or_default() += cpus,
            }
        }

        if by_zone.len() < 2 {
            return Self(Err(HintsDisabledReason::OneZone));
        }

        let total: u64 = by_zone.values().sum();
        let shares = by_zone
            .into_iter()
            .map(|(zone, cpus)| (zone, ratio(cpus, total)))
            .collect();
        Self(Ok(shares))
    }

    /// Divides a number of endpoints among the zones.
    fn allocate(&self, endpoints: usize) -> Result<BTreeMap<&str, Allocation>, HintsDisabledReason> {
        let shares = self.0.as_ref().map_err(|reason| *reason)?;
        let zones = shares.len();
        if zones > endpoints {
            return Err(HintsDisabledReason::InsufficientEndpoints { endpoints, zones });
        }

        let mut allocations: BTreeMap<&str, Allocation> = BTreeMap::new();
        for (zone, share) in shares {
            let desired = share * float(endpoints);
            let min = (desired / (1.0 + OVERLOAD_MAX)).ceil();
            allocations.insert(
                zone,
                Allocation {
                    min,
                    max: min,
                    desired: desired.max(min),
                },
            );
        }

        let spare = float(endpoints) - allocations.values().map(|a| a.min).sum::<f64>();
        if spare < 0.0 {
            return Err(HintsDisabledReason::Overload { endpoints, zones });
        }
        for allocation in allocations.values_mut() {
            allocation.max += spare;
        }

        Ok(allocations)
    }
}

/// Endpoint counts for a zone. All but `desired` are integers.
struct Allocation {
    min: f64,
    max: f64,
    desired: f64,
}

#[expect(
    clippy::cast_precision_loss,
    reason = "CPUs of a cluster, far fewer than 2^52"
)]
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole as f64
}

#[expect(
    clippy::cast_precision_loss,
    reason = "endpoints of a Service, far fewer than 2^52"
)]
fn float(count: usize) -> f64 {
    count as f64
}

/// The zone in the current hint of each endpoint.
pub(super) type Zones = HashMap<IpAddr, String>;

/// Assigns hints to the ready endpoints of one family.
pub(super) fn assign_hints(
    groups: &mut [Group],
    family: Family,
    shares: &ZoneCapacity,
    observed: &Zones,
) -> Result<(), HintsDisabledReason> {
    let mut ready: Vec<&mut Endpoint> = groups
        .iter_mut()
        .filter(|group| group.family == family)
        .flat_map(|group| &mut group.endpoints)
        .filter(|endpoint| endpoint.ready)
        .collect();
    let allocations = shares.allocate(ready.len())?;
    let zones: Option<Vec<String>> = ready.iter().map(|endpoint| endpoint.zone.clone()).collect();
    let mut zones = zones.ok_or(HintsDisabledReason::EndpointWithoutZone)?;

    let kept: Option<Vec<String>> = ready.iter().map(|e| observed.get(&e.address).cloned()).collect();
    match kept {
        Some(kept) if is_balanced(&kept, &allocations) => zones = kept,
        _ => balance(&mut zones, &allocations),
    }

    for (endpoint, zone) in ready.iter_mut().zip(zones) {
        endpoint.hints = Hints {
            zones: vec![zone],
            nodes: Vec::new(),
        };
    }

    Ok(())
}

fn count(zones: &[String], zone: &str) -> f64 {
    float(zones.iter().filter(|other| *other == zone).count())
}

fn is_balanced(zones: &[String], allocations: &BTreeMap<&str, Allocation>) -> bool {
    zones.iter().all(|zone| allocations.contains_key(zone.as_str()))
        && allocations
            .iter()
            .all(|(zone, allocation)| (allocation.min..=allocation.max).contains(&count(zones, zone)))
}

/// Moves endpoints from zones with a surplus to those with a deficit: `getGivingAndReceivingZones` and
/// `redistributeHints`.
fn balance(zones: &mut [String], allocations: &BTreeMap<&str, Allocation>) {
    // A deficit is a negative surplus. A zone without an allocation keeps its endpoints, as in Kubernetes.
    let mut surplus: BTreeMap<&str, f64> = allocations
        .iter()
        .map(|(zone, allocation)| (*zone, count(zones, zone) - allocation.desired))
        .collect();
    let own: Vec<String> = zones.to_vec();

    loop {
        let Some((&donor, &excess)) = surplus.iter().max_by(|(_, a), (_, b)| a.total_cmp(b)) else {
            return;
        };
        let Some((&recipient, &lowest)) = surplus.iter().min_by(|(_, a), (_, b)| a.total_cmp(b)) else {
            return;
        };
        let deficit = -lowest;
        if (excess < 1.0 && deficit < 1.0) || excess < 0.5 || deficit < 0.5 {
            return;
        }

        let unmoved = zones
            .iter_mut()
            .zip(&own)
            .find(|(zone, own)| **zone == **own && own.as_str() == donor);
        let Some((zone, _)) = unmoved else {
            return;
        };

        *zone = recipient.to_string();
        surplus.insert(donor, excess - 1.0);
        surplus.insert(recipient, 1.0 - deficit);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_model::wellknown::ANNOTATION_ROLES;

    use super::*;

    fn node_zone(zone: &str, cpus: &str, ready: &str, labels: &[&str]) -> NodeZone {
        let mut all: serde_json::Map<_, _> = labels
            .iter()
            .map(|label| ((*label).to_string(), json!("")))
            .collect();
        all.insert("topology.kubernetes.io/zone".to_string(), json!(zone));
        let node = json!({
            "metadata": {"labels": all},
            "status": {"allocatable": {"cpu": cpus}, "conditions": [{"type": "Ready", "status": ready}]},
        });
        NodeZone::of(&serde_json::from_value(node).unwrap())
    }

    fn shares(zones: &[(&str, &str)]) -> ZoneCapacity {
        let node_zones: Vec<NodeZone> = zones
            .iter()
            .map(|(zone, cpus)| node_zone(zone, cpus, "True", &[]))
            .collect();
        ZoneCapacity::of(&node_zones)
    }

    fn address(number: usize) -> IpAddr {
        IpAddr::from([10, 0, 0, u8::try_from(number).unwrap()])
    }

    fn endpoint(number: usize, zone: Option<&str>) -> Endpoint {
        Endpoint {
            address: address(number),
            ready: true,
            serving: Some(true),
            terminating: Some(false),
            hostname: None,
            node: None,
            zone: zone.map(str::to_string),
            hints: Hints::default(),
            target: None,
        }
    }

    /// The zone in the hint of each endpoint. `observed` are the zones of the current hints.
    fn hints_of(
        endpoints: Vec<Endpoint>,
        shares: &ZoneCapacity,
        observed: &[&str],
    ) -> Result<Vec<String>, HintsDisabledReason> {
        let mut groups = [Group {
            family: Family::V4,
            ports: Vec::new(),
            endpoints,
        }];
        let observed = observed
            .iter()
            .enumerate()
            .map(|(number, zone)| (address(number), zone.to_string()))
            .collect();

        assign_hints(&mut groups, Family::V4, shares, &observed)?;

        let [group] = groups;
        Ok(group
            .endpoints
            .into_iter()
            .flat_map(|endpoint| endpoint.hints.zones)
            .collect())
    }

    /// Like [`hints_of`], for ready endpoints in these zones.
    fn hints(
        zones: &[&str],
        shares: &ZoneCapacity,
        observed: &[&str],
    ) -> Result<Vec<String>, HintsDisabledReason> {
        let endpoints = zones
            .iter()
            .enumerate()
            .map(|(number, zone)| endpoint(number, Some(zone)))
            .collect();
        hints_of(endpoints, shares, observed)
    }

    /// Repeats each zone as often as given.
    fn repeated<'a>(counts: &[(&'a str, usize)]) -> Vec<&'a str> {
        counts
            .iter()
            .flat_map(|&(zone, count)| std::iter::repeat_n(zone, count))
            .collect()
    }

    #[test]
    fn zones_get_endpoints_in_proportion_to_their_cpus() {
        let even = shares(&[("a", "4"), ("b", "3500m"), ("b", "0.5")]);
        assert_eq!(
            hints(&["a", "a", "b", "b"], &even, &[]).unwrap(),
            ["a", "a", "b", "b"]
        );
        assert_eq!(
            hints(&["a", "a", "a", "b"], &even, &[]).unwrap(),
            ["b", "a", "a", "b"]
        );

        let uneven = shares(&[("a", "6"), ("b", "2")]);
        let zones = repeated(&[("a", 4), ("b", 4)]);
        assert_eq!(
            hints(&zones, &uneven, &[]).unwrap(),
            repeated(&[("a", 6), ("b", 2)])
        );

        let three = shares(&[("a", "1"), ("b", "1"), ("c", "1")]);
        assert_eq!(hints(&["a", "a", "a"], &three, &[]).unwrap(), ["b", "c", "a"]);
    }

    #[test]
    fn hints_within_the_threshold_stay() {
        let even = shares(&[("a", "4"), ("b", "4")]);

        // 15 endpoints: each zone needs 7.5, and 7 are enough.
        let zones = repeated(&[("a", 10), ("b", 5)]);
        let first = repeated(&[("b", 2), ("a", 8), ("b", 5)]);
        assert_eq!(hints(&zones, &even, &[]).unwrap(), first);
        assert_eq!(hints(&zones, &even, &first).unwrap(), first, "the fixed point");

        let zones = repeated(&[("a", 4), ("b", 4)]);
        let swapped = repeated(&[("b", 4), ("a", 4)]);
        let overloaded = repeated(&[("a", 6), ("b", 2)]);
        assert_eq!(hints(&zones, &even, &swapped).unwrap(), swapped);
        assert_eq!(hints(&zones, &even, &overloaded).unwrap(), zones);
    }

    #[test]
    fn no_hints_are_set_if_they_would_overload_endpoints() {
        let even = shares(&[("a", "4"), ("b", "4")]);
        let zones = 2;
        assert_eq!(
            hints(&["a"], &even, &[]),
            Err(HintsDisabledReason::InsufficientEndpoints { endpoints: 1, zones })
        );
        assert_eq!(
            hints(&["a", "a", "b"], &even, &[]),
            Err(HintsDisabledReason::Overload { endpoints: 3, zones })
        );

        let one_without_zone = vec![
            endpoint(0, Some("a")),
            endpoint(1, Some("a")),
            endpoint(2, Some("b")),
            endpoint(3, None),
        ];
        assert_eq!(
            hints_of(one_without_zone, &even, &[]),
            Err(HintsDisabledReason::EndpointWithoutZone)
        );

        assert_eq!(
            hints(&["a", "a", "b", "b"], &shares(&[("a", "4")]), &[]),
            Err(HintsDisabledReason::OneZone)
        );
        assert_eq!(
            hints(&["a", "a", "b", "b"], &shares(&[("a", "4"), ("b", "0")]), &[]),
            Err(HintsDisabledReason::InsufficientNodeInfo)
        );

        let control = ["node-role.kubernetes.io/control-plane"];
        let node_zones = [
            node_zone("a", "4", "True", &[]),
            node_zone("b", "4", "True", &control),
            node_zone("c", "4", "False", &[]),
        ];
        assert_eq!(
            ZoneCapacity::of(&node_zones),
            ZoneCapacity(Err(HintsDisabledReason::OneZone))
        );
    }

    #[test]
    fn the_label_that_a_server_sets_does_not_exclude_it() {
        for (roles, value, excluded) in [
            ("proxy,server", "true", false),
            ("proxy,server", "", true),
            ("proxy", "true", true),
        ] {
            let node = serde_json::json!({
                "metadata": {"labels": {LABELS_EXCLUDED[0]: value}, "annotations": {ANNOTATION_ROLES: roles}},
            });
            assert_eq!(
                is_excluded(&serde_json::from_value(node).unwrap()),
                excluded,
                "{roles} {value}"
            );
        }
    }
}
