//! Services whose connections reach no process.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::api::core::v1::Service;
use svcnet_model::read::{endpoint_slice, pod, service};
use svcnet_model::types::{Family, Pod, Protocol};

use crate::cluster::{Cluster, name_of, namespace_of};
use crate::diagnose;
use crate::reason::{Diagnosis, Reason, list, reason};

/// Why a Service has no ready endpoint, as the rest of a sentence that begins with the Service.
pub fn no_endpoints(cluster: &Cluster, service: &Service) -> Reason {
    diagnose_no_endpoints(cluster, service).reason
}

/// Like [`no_endpoints`], with the command of the hint.
pub fn diagnose_no_endpoints(cluster: &Cluster, service: &Service) -> Diagnosis {
    let v6 = service::families(service).first() == Some(&Family::V6);
    diagnose::no_endpoints(cluster, service, service::ports(service).next(), v6)
}

/// Services that target ports which their pods do not declare, although they declare others. A process may
/// still listen there.
pub fn undeclared_ports(cluster: &Cluster) -> Vec<Reason> {
    let pods: HashMap<(&str, &str), &Pod> = cluster
        .pods
        .iter()
        .map(|pod| ((namespace_of(&pod.metadata), name_of(&pod.metadata)), pod))
        .collect();

    let mut found: BTreeMap<(String, u16), Reason> = BTreeMap::new();
    for slice in &cluster.slices {
        let namespace = namespace_of(&slice.metadata);
        let Some(service) = endpoint_slice::service(slice) else {
            continue;
        };

        let pods: Vec<&Pod> = endpoint_slice::endpoints(slice)
            .filter_map(|endpoint| endpoint.pod)
            .filter_map(|name| pods.get(&(namespace, name)).copied())
            .collect();

        for (_, protocol, number) in endpoint_slice::ports(slice) {
            let declared: Vec<BTreeSet<u16>> = pods.iter().map(|pod| declared_ports(pod, protocol)).collect();
            let may_be_open = declared
                .iter()
                .any(|ports| ports.is_empty() || ports.contains(&number));
            if declared.is_empty() || may_be_open {
                continue;
            }

            let others: BTreeSet<u16> = declared.into_iter().flatten().collect();
            let others = Vec::from_iter(others);
            let service_key = format!("{namespace}/{service}");
            let reason = reason!(
                PortNotDeclared,
                {service: service_key, port: number, declared: others},
                "{service_key} targets port {number} of its pods, which declare {}",
                list(&others)
            );
            let hint =
                "connections are refused unless a process listens there: check spec.ports[].targetPort";
            found.insert((service_key, number), reason.hint(hint));
        }
    }

    found.into_values().collect()
}

fn declared_ports(pod: &Pod, protocol: Protocol) -> BTreeSet<u16> {
    pod::ports(pod)
        .filter(|port| port.protocol == protocol)
        .map(|port| port.number)
        .collect()
}
