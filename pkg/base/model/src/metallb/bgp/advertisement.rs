//! BGPAdvertisement: which addresses are advertised to which peers, and with which attributes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

use super::community::{Community, CommunityRef, FORMAT};
use super::{parse_optional, read_number};
use crate::field::FieldError;
use crate::fields::Field;
use crate::metallb::layer2::{self, Labels, Pool};
use crate::metallb::{L2Advertisement, L2AdvertisementSpec};
use crate::wellknown::NAMESPACE_METALLB;

/// The maximum number of communities, which is the same as in MetalLB.
const COMMUNITIES_MAX: usize = 63;

#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Advertisement {
    /// The selectors of pools, Services and nodes. They work as in an L2Advertisement.
    selection: layer2::Advertisement,
    /// Names of BGPPeers. Empty means all.
    peers: Vec<String>,
    aggregation_length_v4: u8,
    aggregation_length_v6: u8,
    pub local_preference: Option<u32>,
    pub communities: Vec<CommunityRef>,
}

/// The configurable path attributes of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attributes {
    pub local_preference: Option<u32>,
    pub communities: BTreeSet<Community>,
}

impl Advertisement {
    pub fn read(object: &Value) -> Result<Self, Vec<FieldError>> {
        let spec = Field::of(object, "spec");
        let mut errors = Vec::new();

        let aggregation_length_v4 =
            read_number(&spec.get("aggregationLength"), 1, 32, &mut errors).unwrap_or(32);
        let aggregation_length_v6 =
            read_number(&spec.get("aggregationLengthV6"), 1, 128, &mut errors).unwrap_or(128);
        let is_aggregated = aggregation_length_v4 != 32 || aggregation_length_v6 != 128;
        let services = spec.get("serviceSelectors");
        if is_aggregated && services.items().next().is_some() {
            errors.push(services.forbidden(
                "an aggregate would attract the traffic of other Services: remove the aggregation lengths",
            ));
        }

        let local_preference = read_number(&spec.get("localPref"), 0, u32::MAX.into(), &mut errors);
        let community_list = spec.get("communities");
        errors.extend(community_list.check_count(COMMUNITIES_MAX));
        let communities = community_list
            .items()
            .filter_map(|item| parse_optional(&item, CommunityRef::parse, FORMAT, &mut errors))
            .collect();

        let selectors = Self::selectors(object).map_err(|error| vec![spec.invalid(error.to_string())])?;
        let selection =
            layer2::Advertisement::read(&selectors).map_err(|error| vec![spec.invalid(error.to_string())])?;
        let selection = match selection {
            Some(selection) if errors.is_empty() => selection,
            _ => return Err(errors),
        };

        Ok(Self {
            selection,
            peers: spec
                .get("peers")
                .items()
                .map(|peer| peer.text().to_string())
                .collect(),
            aggregation_length_v4,
            aggregation_length_v6,
            // MetalLB's Go type cannot distinguish 0 from a missing value.
            local_preference: local_preference.filter(|preference| *preference != 0),
            communities,
        })
    }

    /// The L2Advertisement in `metallb-system` that selects the same pools, Services and nodes.
    pub fn selectors(object: &Value) -> Result<L2Advertisement, serde_json::Error> {
        let mut selectors = L2Advertisement::default();
        selectors.metadata.namespace = Some(NAMESPACE_METALLB.to_string());
        if !object["spec"].is_null() {
            selectors.spec = L2AdvertisementSpec::deserialize(&object["spec"])?;
        }
        Ok(selectors)
    }

    /// Whether it selects a Service with these labels and an address from the pool.
    pub fn selects(&self, pool: &Pool, service: &Labels) -> bool {
        self.selection.selects_pool(pool) && self.selection.selects_service(service)
    }

    pub fn selects_node(&self, node: &Labels) -> bool {
        self.selection.selects_node(node)
    }

    /// The BGPPeers that the advertisement is limited to. Empty means all.
    pub fn peers(&self) -> &[String] {
        &self.peers
    }

    /// The prefix to advertise for an address. Returns the prefix as an error if it extends beyond the pool,
    /// because it would attract the traffic of other hosts.
    pub fn prefix(&self, address: IpAddr, pool: &Pool) -> Result<IpNet, IpNet> {
        let length = if address.is_ipv4() {
            self.aggregation_length_v4
        } else {
            self.aggregation_length_v6
        };
        let prefix = IpNet::new(address, length).map_or(address.into(), |prefix| prefix.trunc());
        if pool.contains_network(prefix) {
            Ok(prefix)
        } else {
            Err(prefix)
        }
    }
}
