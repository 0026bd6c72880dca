//! Services whose connections reach no process.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::api::core::v1::Service;
use svcnet_api::read::pod::ContainerPort;
use svcnet_api::read::{endpoint_slice, pod, service};
use svcnet_api::types::{Family, Pod};

use crate::cluster::{Cluster, name, namespace};
use crate::diagnose;
use crate::reason::{Reason, list, reason};

/// Why a Service has no ready endpoint, as the rest of a sentence that begins with the Service.
pub fn no_endpoints(cluster: &Cluster, service: &Service) -> Reason {
    let v6 = service::families(service).first() == Some(&Family::V6);
    diagnose::no_endpoints(cluster, service, service::ports(service).next(), v6)
}

/// Services that target ports which their pods do not declare, although they declare others. A process may
/// still listen there.
pub fn undeclared_ports(cluster: &Cluster) -> Vec<Reason> {
    let pods = cluster.pods.iter();
    let pods: HashMap<(&str, &str), &Pod> = pods
        .map(|pod| ((namespace(&pod.metadata), name(&pod.metadata)), pod))
        .collect();
    let mut found: BTreeMap<(String, u16), Reason> = BTreeMap::new();
    for slice in &cluster.slices {
        let of_namespace = namespace(&slice.metadata);
        let Some(service) = endpoint_slice::service(slice) else {
            continue;
        };
        let endpoints = endpoint_slice::endpoints(slice).filter_map(|endpoint| endpoint.pod);
        let pods: Vec<&Pod> = endpoints
            .filter_map(|pod| pods.get(&(of_namespace, pod)).copied())
            .collect();
        for (_, protocol, number) in endpoint_slice::ports(slice) {
            let declared = |pod: &Pod| -> BTreeSet<u16> {
                let ports = pod::ports(pod).filter(|port: &ContainerPort<'_>| port.protocol == protocol);
                ports.map(|port| port.number).collect()
            };
            let declared: Vec<BTreeSet<u16>> = pods.iter().map(|pod| declared(pod)).collect();
            let is_wrong = |ports: &BTreeSet<u16>| !ports.is_empty() && !ports.contains(&number);
            if declared.is_empty() || !declared.iter().all(is_wrong) {
                continue;
            }
            let others: Vec<u16> = declared
                .into_iter()
                .flatten()
                .collect::<BTreeSet<u16>>()
                .into_iter()
                .collect();
            let shown = format!("{of_namespace}/{service}");
            let reason = reason!(
                "PortNotDeclared",
                {service: shown, port: number, declared: others},
                "{shown} targets port {number} of its pods, which declare {}",
                list(&others)
            );
            let hint =
                "connections are refused unless a process listens there: check spec.ports[].targetPort";
            found.insert((shown, number), reason.hint(hint));
        }
    }
    found.into_values().collect()
}
