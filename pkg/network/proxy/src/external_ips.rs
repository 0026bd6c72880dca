//! Reports `externalIPs` outside `--external-ip-range` as Events of their Service. kube-proxy serves any
//! address, so users do not expect the restriction.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use svcnet_model::read::service;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Change;
use svcnet_runtime::events::{Recorder, reference};
use svcnet_runtime::ops::shrink::Shrink as _;

use crate::view;

const REASON: &str = "ExternalIPNotAllowed";
/// Maximum number of addresses listed in an Event.
const LISTED_MAX: usize = 8;

pub(crate) struct RefusedExternalIps {
    allowed: Vec<IpNet>,
    node: String,
    recorder: Recorder,
    /// The addresses already reported, by Service UID.
    reported: HashMap<String, Vec<IpAddr>>,
}

impl RefusedExternalIps {
    pub(crate) fn new(allowed: &[IpNet], node: &str, recorder: &Recorder) -> Self {
        Self {
            allowed: allowed.to_vec(),
            node: node.to_string(),
            recorder: recorder.clone(),
            reported: HashMap::new(),
        }
    }

    /// Records an Event for each Service whose refused addresses have changed.
    pub(crate) fn update(&mut self, change: &Change<Service>) {
        self.reported.shrink_if_sparse();
        match change {
            Change::Apply(service) => {
                let before = self.reported.remove(uid(service));
                self.report(service, before);
            }
            Change::Delete(service) => {
                self.reported.remove(uid(service));
            }
            Change::Reset(services) => {
                let mut before = std::mem::take(&mut self.reported);
                for service in services {
                    self.report(service, before.remove(uid(service)));
                }
            }
        }
    }

    fn report(&mut self, service: &Service, before: Option<Vec<IpAddr>>) {
        let refused: Vec<IpAddr> = service::external_ips(service)
            .filter(|ip| !self.allowed.iter().any(|net| net.contains(ip)))
            .collect();
        if refused.is_empty() || view::Service::new(service).is_err() {
            return;
        }

        if before.as_ref() != Some(&refused) {
            let mut listed: Vec<String> = refused.iter().take(LISTED_MAX).map(IpAddr::to_string).collect();
            if refused.len() > LISTED_MAX {
                listed.push("...".to_string());
            }

            let message = format!(
                "Node {} ignores spec.externalIPs {}: start svcnet there with an --external-ip-range \
                 that contains them",
                self.node,
                listed.join(", ")
            );
            let about = reference::<Service>(&ObjectKey::of(&service.metadata), uid(service));
            self.recorder.warning(about, REASON, message);
        }

        self.reported.insert(service.uid().unwrap_or_default(), refused);
    }
}

fn uid(service: &Service) -> &str {
    service.metadata.uid.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn service(addresses: &[&str]) -> Arc<Service> {
        let object = json!({
            "metadata": {"name": "web", "namespace": "default", "uid": "u1"},
            "spec": {"clusterIPs": ["10.96.0.7"], "externalIPs": addresses, "ports": [{"port": 80}]},
        });
        Arc::new(serde_json::from_value(object).unwrap())
    }

    #[test]
    fn refused_addresses_are_reported_once() {
        let (recorder, mut notices) = Recorder::new("svcnet-proxy");
        let allowed = ["192.0.2.0/24".parse().unwrap()];
        let mut refused = RefusedExternalIps::new(&allowed, "n1", &recorder);

        refused.update(&Change::Apply(service(&["192.0.2.1"])));
        assert_eq!(notices.try_next(), None);

        let mixed = service(&["192.0.2.1", "198.51.100.1", "2001:db8::1"]);
        refused.update(&Change::Apply(mixed.clone()));
        let notice = notices.try_next().unwrap();
        assert_eq!(notice.about.uid.as_deref(), Some("u1"));
        assert_eq!(
            notice.message,
            "Node n1 ignores spec.externalIPs 198.51.100.1, 2001:db8::1: start svcnet there with an \
             --external-ip-range that contains them"
        );

        refused.update(&Change::Apply(mixed.clone()));
        refused.update(&Change::Reset(vec![mixed.clone()]));
        assert_eq!(notices.try_next(), None);

        refused.update(&Change::Delete(mixed));
        assert!(refused.reported.is_empty());
    }
}
