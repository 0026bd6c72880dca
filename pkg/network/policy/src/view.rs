//! The state of the cluster that policies depend on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use svcnet_model::read::pod;
use svcnet_model::types::Pod;
use svcnet_model::wellknown::ANNOTATION_RUNTIME_UID;

use crate::model::{Direction, Namespaces, ObjectKey, PodSelector, Policy, Protocol};

pub type Labels = BTreeMap<String, String>;

/// The API server sets this label on every Namespace.
pub(crate) const LABEL_NAME: &str = "kubernetes.io/metadata.name";

/// The fields of a pod that policies depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodFacts {
    /// Mirror pods, and pods that the CNI daemon created an object for, have a second uid that only the
    /// runtime knows.
    pub uids: Vec<String>,
    pub labels: Labels,
    /// The pod's addresses. Empty before one is assigned, for host-network pods, and after the pod has
    /// terminated.
    pub addresses: Vec<IpAddr>,
    /// Whether the pod runs on this node.
    pub local: bool,
    pub ports: Vec<NamedPort>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedPort {
    pub name: String,
    pub protocol: Protocol,
    pub number: u16,
}

/// The annotation with the uid under which runtimes know a static pod.
const STATIC_POD_UID: &str = "kubernetes.io/config.hash";

impl PodFacts {
    /// Reads a Pod as seen from the node `node`.
    pub fn of(pod: &Pod, node: &str) -> Self {
        let on_host = pod::is_on_host_network(pod);
        let mut ports: Vec<NamedPort> = pod::ports(pod)
            .filter_map(|port| {
                Some(NamedPort {
                    name: port.name?.to_string(),
                    protocol: port.protocol,
                    number: port.number,
                })
            })
            .collect();
        ports.sort();
        ports.dedup();

        let meta = &pod.metadata;
        let mut uids: Vec<String> = meta.uid.iter().cloned().collect();
        if let Some(annotations) = &meta.annotations {
            for name in [STATIC_POD_UID, ANNOTATION_RUNTIME_UID] {
                if let Some(uid) = annotations.get(name) {
                    uids.push(uid.clone());
                }
            }
        }

        Self {
            uids,
            labels: meta.labels.clone().unwrap_or_default(),
            addresses: if on_host { Vec::new() } else { pod::addresses(pod) },
            local: !on_host && pod::node_name(pod) == Some(node),
            ports,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct View {
    pub namespaces: BTreeMap<String, Labels>,
    pub pods: BTreeMap<ObjectKey, PodFacts>,
    pub policies: BTreeMap<ObjectKey, Policy>,
}

pub(crate) fn of_namespace<'a, T>(
    map: &'a BTreeMap<ObjectKey, T>,
    namespace: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a T)> {
    map.range(ObjectKey::new(namespace, "")..)
        .take_while(move |(key, _)| key.namespace == namespace)
}

impl View {
    /// Reads objects as the API returns them. Invalid policies have no effect.
    pub fn of(namespaces: &[Namespace], pods: &[Pod], policies: &[NetworkPolicy]) -> Self {
        let namespaces = namespaces
            .iter()
            .map(|namespace| {
                let meta = namespace.metadata.clone();
                (meta.name.unwrap_or_default(), meta.labels.unwrap_or_default())
            })
            .collect();
        let pods = pods
            .iter()
            .map(|pod| (ObjectKey::of(&pod.metadata), PodFacts::of(pod, "")))
            .collect();
        let policies = policies
            .iter()
            .filter_map(|policy| {
                let key = ObjectKey::of(&policy.metadata);
                let (parsed, _) = Policy::parse(&key.namespace, policy).ok()?;
                Some((key, parsed))
            })
            .collect();

        Self {
            namespaces,
            pods,
            policies,
        }
    }

    /// Whether a selector applies to pods of a namespace.
    pub fn selects_namespace(&self, selector: &PodSelector, namespace: &str) -> bool {
        match &selector.namespaces {
            Namespaces::Own(own) => own == namespace,
            Namespaces::Labelled(labels) => self
                .namespaces
                .get(namespace)
                // The labels of an unknown namespace are unknown too.
                .is_some_and(|own| labels.matches_labels(Some(own))),
        }
    }

    pub fn selects(&self, selector: &PodSelector, key: &ObjectKey, pod: &PodFacts) -> bool {
        self.selects_namespace(selector, &key.namespace) && selector.pods.matches_labels(Some(&pod.labels))
    }

    /// The policies that isolate a pod in a direction.
    pub fn isolating<'a>(
        &'a self,
        key: &'a ObjectKey,
        pod: &'a PodFacts,
        direction: Direction,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Policy)> {
        of_namespace(&self.policies, &key.namespace).filter(move |(_, policy)| {
            policy.rules(direction).is_some() && policy.selects.matches_labels(Some(&pod.labels))
        })
    }

    pub fn pod_at(&self, address: IpAddr) -> Option<(&ObjectKey, &PodFacts)> {
        self.pods.iter().find(|(_, pod)| pod.addresses.contains(&address))
    }
}
