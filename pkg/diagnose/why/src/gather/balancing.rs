//! Reads the objects that determine LoadBalancer addresses: pools and announcements.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Service};
use kube::api::DynamicObject;
use kube::{Api, ResourceExt as _};
use serde::Deserialize;
use svcnet_controller::{AddressObjects, MissingAddress, missing_addresses};
use svcnet_model::metallb::layer2::{Advertisement, Announcing, Coverage, Pool, Unadvertised};
use svcnet_model::metallb::{CONFIG_MAP_NAME, IPAddressPool, L2Advertisement, bgp};
use svcnet_model::node_addresses;
use svcnet_model::read::service;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::NAMESPACE_METALLB;

use super::kinds;
use super::loader::Listings;

#[derive(Debug, Clone, Default)]
pub struct Balancing {
    pub pools: Vec<IPAddressPool>,
    /// `None` if the API does not serve the kind. Includes the selectors of BGPAdvertisements, without a
    /// name.
    pub advertisements: Option<Vec<L2Advertisement>>,
    /// MetalLB's legacy configuration.
    pub config_map: Option<ConfigMap>,
    /// The namespaces, whose labels pools use to select Services.
    pub namespaces: Vec<Namespace>,
    /// The node that announces each Service.
    pub announcers: BTreeMap<ObjectKey, String>,
}

#[derive(Deserialize)]
struct ServiceL2Status {
    status: Announcement,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Announcement {
    service_namespace: String,
    service_name: String,
    node: String,
}

/// Why the configuration lets no node announce or advertise an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Omission {
    #[error("no IPAddressPool contains it")]
    NoPool,
    #[error("no L2Advertisement or BGPAdvertisement selects its pool")]
    NoAdvertisement,
    #[error("the serviceSelectors of its pool's advertisements do not select the Service")]
    ServiceSelector,
    #[error("the nodeSelectors of its pool's advertisements select no node")]
    NodeSelector,
}

impl Omission {
    fn of(why: Unadvertised) -> Self {
        match why {
            Unadvertised::NoPool => Self::NoPool,
            Unadvertised::NoAdvertisement => Self::NoAdvertisement,
            Unadvertised::ServiceSelector => Self::ServiceSelector,
        }
    }
}

/// Reads the objects. Errors count as missing objects, because no other result depends on them.
pub async fn read(client: &kube::Client) -> Balancing {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE_METALLB);
    let (mut listings, config_map) = tokio::join!(
        Listings::read(client, &kinds::BALANCING),
        maps.get_opt(CONFIG_MAP_NAME)
    );

    let mut advertisements = listings.take(&kinds::L2_ADVERTISEMENTS).ok();
    if let Some(advertisements) = &mut advertisements {
        let objects = listings.take(&kinds::BGP_ADVERTISEMENTS).unwrap_or_default();
        let selectors = objects
            .iter()
            .filter_map(|object| bgp::Advertisement::selectors(&object.data).ok());
        advertisements.extend(selectors);
    }

    let statuses = listings.take(&kinds::L2_STATUSES).unwrap_or_default();
    Balancing {
        pools: listings.take(&kinds::POOLS).unwrap_or_default(),
        advertisements,
        config_map: config_map.ok().flatten(),
        namespaces: listings.take(&kinds::NAMESPACES).unwrap_or_default(),
        announcers: statuses.iter().filter_map(announcer).collect(),
    }
}

fn announcer(object: &DynamicObject) -> Option<(ObjectKey, String)> {
    let status = ServiceL2Status::deserialize(&object.data).ok()?.status;
    let service = ObjectKey::new(status.service_namespace, status.service_name);
    Some((service, status.node))
}

impl Balancing {
    pub fn layer2_advertisements(&self) -> impl Iterator<Item = &L2Advertisement> {
        self.advertisements
            .iter()
            .flatten()
            .filter(|advertisement| advertisement.metadata.name.is_some())
    }

    /// Whether an L2Advertisement selects the pool, and no BGPAdvertisement does.
    pub fn is_layer2_only(&self, pool: &IPAddressPool) -> bool {
        // The selectors of BGPAdvertisements have no name.
        let bgp = self
            .advertisements
            .iter()
            .flatten()
            .filter(|advertisement| advertisement.metadata.name.is_none());
        is_selected(pool, self.layer2_advertisements()) && !is_selected(pool, bgp)
    }

    /// Services without one or all of their LoadBalancer addresses, and why.
    pub fn missing_addresses<'a>(
        &'a self,
        nodes: &'a [Node],
        services: impl IntoIterator<Item = &'a Service>,
    ) -> Vec<MissingAddress> {
        missing_addresses(AddressObjects {
            pools: &self.pools,
            config_map: self.config_map.as_ref(),
            nodes,
            namespaces: &self.namespaces,
            services: services.into_iter().collect(),
        })
    }

    /// [`Self::omissions`], with the reasons as text.
    pub fn unannounced<'a>(
        &self,
        nodes: &[Node],
        services: impl IntoIterator<Item = &'a Service>,
    ) -> BTreeMap<String, (IpAddr, String)> {
        self.omissions(nodes, services)
            .into_iter()
            .map(|(service, (address, why))| (service, (address, why.to_string())))
            .collect()
    }

    /// For each Service, the first LoadBalancer address that the configuration lets no node announce, and
    /// why.
    pub fn omissions<'a>(
        &self,
        nodes: &[Node],
        services: impl IntoIterator<Item = &'a Service>,
    ) -> BTreeMap<String, (IpAddr, Omission)> {
        let Some(announcing) = self.announcing() else {
            return BTreeMap::new();
        };

        let pools: Vec<Pool> = self
            .pools
            .iter()
            .filter_map(|pool| Pool::read(pool).ok()?)
            .collect();
        let advertisements: Vec<Advertisement> = self
            .advertisements
            .iter()
            .flatten()
            .filter_map(|object| Advertisement::read(object).ok()?)
            .collect();
        let mut coverage = Coverage::default();
        coverage.add(&pools, &advertisements);

        let mut omissions = BTreeMap::new();
        for found in services {
            let key = ObjectKey::of(&found.metadata).to_string();
            if let Some((address, why)) = announcing.first_unadvertised(found)
                && !node_addresses::is_in_use(found)
            {
                omissions.insert(key, (address, Omission::of(why)));
            } else if let Some(address) = address_without_node(&coverage, nodes, found) {
                omissions.insert(key, (address, Omission::NodeSelector));
            }
        }

        omissions
    }

    /// Which addresses are announced with ARP or NDP, if known.
    pub fn announcing_on_layer2(&self) -> Option<Announcing> {
        self.advertisements.as_ref()?;
        let advertisements: Vec<L2Advertisement> = self.layer2_advertisements().cloned().collect();
        Some(Announcing::read(
            &self.pools,
            &advertisements,
            self.config_map.as_ref(),
        ))
    }

    /// Which addresses are announced, if known.
    pub fn announcing(&self) -> Option<Announcing> {
        let advertisements = self.advertisements.as_deref()?;
        Some(Announcing::read(
            &self.pools,
            advertisements,
            self.config_map.as_ref(),
        ))
    }
}

/// The first address of a Service whose advertisements select no node.
fn address_without_node(coverage: &Coverage<'_>, nodes: &[Node], found: &Service) -> Option<IpAddr> {
    // Without any node, the selectors are not at fault.
    if nodes.is_empty() || service::load_balancer_class(found).is_some() {
        return None;
    }

    service::load_balancer_ips(found).find(|address| {
        let Ok(advertisements) = coverage.of(*address, found.labels()) else {
            return false;
        };
        !advertisements
            .iter()
            .any(|advertisement| nodes.iter().any(|node| advertisement.selects_node(node.labels())))
    })
}

/// Whether one of the advertisements selects the pool, for any Service.
fn is_selected<'a>(
    object: &IPAddressPool,
    advertisements: impl Iterator<Item = &'a L2Advertisement>,
) -> bool {
    let Ok(Some(pool)) = Pool::read(object) else {
        return false;
    };
    let ranges = object.ranges().unwrap_or_default();
    let Some(range) = ranges.as_slice().first() else {
        return false;
    };

    let advertisements: Vec<Advertisement> = advertisements
        .filter_map(|object| Advertisement::read(object).ok()?)
        .collect();
    let mut coverage = Coverage::default();
    coverage.add([&pool], &advertisements);
    matches!(
        coverage.of(range.first(), &BTreeMap::new()),
        Ok(_) | Err(Unadvertised::ServiceSelector)
    )
}
