//! Reads the API objects that affect the path of a connection, and builds a [`Cluster`] from them.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use svcnet_model::types::Pod;
use svcnet_model::wellknown::DEFAULT_CLUSTER_DOMAIN;

use super::balancing::{self, Balancing};
use super::loader::Listings;
use super::{kinds, workloads};
use crate::cluster::Cluster;

/// Settings that the API does not contain.
#[derive(Debug, Clone)]
pub struct Settings {
    pub proxy: svcnet_proxy::Config,
    pub domain: String,
}

/// The defaults suit callers that trace no connection, and so do not depend on the settings.
impl Default for Settings {
    fn default() -> Self {
        Self {
            proxy: svcnet_proxy::Config::default(),
            domain: DEFAULT_CLUSTER_DOMAIN.to_string(),
        }
    }
}

/// The input of [`Objects`], from lists or from watches.
pub struct Lists {
    pub services: Vec<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
    pub pods: Result<Vec<Pod>, kube::Error>,
    pub nodes: Vec<Node>,
    pub policies: Vec<NetworkPolicy>,
    pub leases: Vec<Lease>,
    /// The Events of nodes that announce an address.
    pub announcements: Vec<Event>,
    pub balancing: Balancing,
}

/// The API objects that this user may read.
pub struct Objects {
    pub cluster: Cluster,
    pub balancing: Balancing,
    /// Why the pods are unknown.
    pub pods_refused: Option<kube::Error>,
}

/// Reads all objects that affect the path of a connection.
pub async fn cluster(client: &kube::Client, settings: Settings) -> Result<Cluster, kube::Error> {
    let objects = objects(client, settings).await?;
    match objects.pods_refused {
        Some(error) => Err(error),
        None => Ok(objects.cluster),
    }
}

pub async fn objects(client: &kube::Client, settings: Settings) -> Result<Objects, kube::Error> {
    let mut resources = kinds::CLUSTER.to_vec();
    resources.push(kinds::ANNOUNCEMENTS.resource());
    let (mut listings, balancing) = tokio::join!(Listings::read(client, &resources), balancing::read(client));

    let mut objects = Objects::take(&mut listings, balancing, settings)?;
    if objects.pods_refused.is_none() {
        workloads::read(client, &mut objects.cluster).await;
    }
    Ok(objects)
}

impl Objects {
    /// Like [`Self::of`], from the listings of [`kinds::CLUSTER`]. Fails if an essential kind is unknown.
    pub fn take(
        listings: &mut Listings,
        balancing: Balancing,
        settings: Settings,
    ) -> Result<Self, kube::Error> {
        let lists = Lists {
            services: listings.take_shared(&kinds::SERVICES)?,
            slices: listings.take_shared(&kinds::SLICES)?,
            nodes: listings.take(&kinds::NODES)?,
            pods: listings.take(&kinds::PODS),
            policies: listings.take(&kinds::POLICIES).unwrap_or_default(),
            leases: listings.take(&kinds::LEASES).unwrap_or_default(),
            announcements: listings.take(&kinds::ANNOUNCEMENTS).unwrap_or_default(),
            balancing,
        };
        Ok(Self::of(lists, settings))
    }

    /// Builds the objects, except the workloads, which [`workloads::read`] adds.
    pub fn of(lists: Lists, settings: Settings) -> Self {
        let Lists {
            services,
            nodes,
            balancing,
            ..
        } = lists;
        let (pods, pods_refused) = match lists.pods {
            Ok(pods) => (pods, None),
            Err(error) => (Vec::new(), Some(error)),
        };

        let unannounced = balancing.unannounced(&nodes, services.iter().map(AsRef::as_ref));
        let unassigned = balancing
            .missing_addresses(&nodes, services.iter().map(AsRef::as_ref))
            .into_iter()
            .filter(|missing| missing.family.is_none())
            .map(|missing| (missing.service, (missing.cause, missing.remedy)))
            .collect();

        // The Events may be older than the statuses.
        let mut announcers = announcers(lists.announcements);
        for (key, node) in &balancing.announcers {
            announcers.insert(key.to_string(), node.clone());
        }

        let cluster = Cluster {
            unannounced,
            unassigned,
            namespaces: balancing.namespaces.clone(),
            policies: lists.policies,
            services,
            slices: lists.slices,
            pods,
            nodes,
            leases: lists.leases,
            announcers,
            proxy: settings.proxy,
            domain: settings.domain,
            now: Timestamp::now(),
            ..Cluster::default()
        };

        Self {
            cluster,
            balancing,
            pods_refused,
        }
    }
}

/// Returns the node with the latest Event for each Service.
fn announcers(events: Vec<Event>) -> BTreeMap<String, String> {
    #[derive(Default)]
    struct Announcement {
        at: Option<Timestamp>,
        node: String,
    }

    let mut latest: BTreeMap<String, Announcement> = BTreeMap::new();
    for event in events {
        let object = &event.involved_object;
        let Some(namespace) = &object.namespace else {
            continue;
        };
        let Some(name) = &object.name else {
            continue;
        };
        let Some(node) = event.source.and_then(|source| source.host) else {
            continue;
        };
        if event.reason.as_deref() != Some(kinds::REASON_ANNOUNCED) {
            continue;
        }

        let at = event.last_timestamp.map(|time| time.0);
        let known = latest.entry(format!("{namespace}/{name}")).or_default();
        if at >= known.at {
            *known = Announcement { at, node };
        }
    }

    latest
        .into_iter()
        .map(|(service, announcement)| (service, announcement.node))
        .collect()
}
