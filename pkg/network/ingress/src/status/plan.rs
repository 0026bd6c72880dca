//! Plans the writes to the Ingresses of a cluster: their addresses, and Events about their problems.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use svcnet_model::types::ObjectKey;

use crate::desired::missing_headers;
use crate::desired::problem::Problem;
use crate::gateway::forwards::of_config_maps;
use crate::nginx::annotations::Effect;
use crate::view::View;
use crate::view::selection::Selection;
use crate::{CONTROLLER, NAMESPACE};

/// A change of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Operation {
    /// `status.loadBalancer`
    SetAddresses {
        ingress: ObjectKey,
        addresses: Vec<String>,
    },
    Report {
        ingress: ObjectKey,
        uid: String,
        reason: &'static str,
        message: String,
    },
    /// An Event about the controller's ConfigMap.
    ReportConfig {
        uid: String,
        message: String,
        is_warning: bool,
    },
}

/// The ConfigMap with the defaults.
pub(crate) fn config_map() -> ObjectKey {
    ObjectKey::new(NAMESPACE, CONTROLLER)
}

/// The addresses of the Service, or else those of the nodes that serve port 80.
pub(crate) fn addresses(view: &View, service: &ObjectKey, nodes: &BTreeSet<IpAddr>) -> Vec<String> {
    let service = view
        .services
        .get(service)
        .map(|service| service.external.clone())
        .unwrap_or_default();
    if !service.is_empty() {
        return service;
    }

    nodes.iter().map(ToString::to_string).collect()
}

/// Plans the operations. `reported` holds the messages that already have an Event.
pub(crate) fn plan(
    view: &View,
    objects: &Selection,
    problems: &BTreeMap<ObjectKey, Vec<Problem>>,
    addresses: &[String],
    reported: &BTreeSet<(ObjectKey, String)>,
) -> Vec<Operation> {
    let mut operations = Vec::new();
    for (key, ingress) in objects.ingresses_in(view) {
        let served = problems.get(key);
        // If an Ingress now belongs to another controller, leave that controller's addresses unchanged.
        let desired = match served {
            // `status::entrances` plans the addresses of its Ingresses.
            Some(_) if view.entrance(&ingress.class).is_some() => None,
            Some(_) => Some(addresses),
            None if !addresses.is_empty() && ingress.addresses == addresses => Some(&[][..]),
            None => None,
        };
        if let Some(desired) = desired
            && ingress.addresses != desired
        {
            operations.push(Operation::SetAddresses {
                ingress: key.clone(),
                addresses: desired.to_vec(),
            });
        }

        let mut reports = Vec::new();
        for problem in served.into_iter().flatten() {
            reports.push((problem.reason(), problem.to_string()));
        }
        // If the Ingress has addresses, a second installation of ingress-nginx is serving it.
        if ingress.addresses.is_empty()
            && let Some(reason) = view.withheld(&ingress.class)
        {
            reports.push(("ClassNotServed", format!("not served: {reason}")));
        }

        for (reason, message) in reports {
            if !reported.contains(&(key.clone(), message.clone())) {
                operations.push(Operation::Report {
                    ingress: key.clone(),
                    uid: ingress.uid.clone(),
                    reason,
                    message,
                });
            }
        }
    }

    for ConfigMessage {
        text: message,
        is_warning,
    } in config_messages(view)
    {
        if !reported.contains(&(config_map(), message.clone())) {
            let uid = view.config_uid.clone();
            operations.push(Operation::ReportConfig {
                uid,
                message,
                is_warning,
            });
        }
    }

    operations
}

/// The message of an Event about the controller's ConfigMap.
#[derive(PartialEq)]
pub(crate) struct ConfigMessage {
    pub(crate) text: String,
    is_warning: bool,
}

/// The Event messages for the options of the ConfigMap. Options without effect share one Event.
pub(crate) fn config_messages(view: &View) -> Vec<ConfigMessage> {
    let missing = missing_headers(view);
    let findings = view
        .defaults
        .findings
        .iter()
        .chain(&missing)
        .chain(&view.defaults.restrictions.refused);

    let mut messages = Vec::new();
    let mut ignored = Vec::new();
    for finding in findings {
        let message = ConfigMessage {
            text: finding.to_string(),
            is_warning: true,
        };
        match &finding.effect {
            Effect::Served => {}
            Effect::WithoutEffect(_) => ignored.push(finding.name.as_str()),
            Effect::Refused { .. } if messages.contains(&message) => {}
            Effect::Refused { .. } => messages.push(message),
        }
    }

    let (_, port_errors) = of_config_maps(view);
    for text in port_errors {
        messages.push(ConfigMessage {
            text,
            is_warning: true,
        });
    }
    if !ignored.is_empty() {
        let text = format!("no effect (see `svcnet ingress report`): {}", ignored.join(", "));
        messages.push(ConfigMessage {
            text,
            is_warning: false,
        });
    }

    messages
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetAddresses { ingress, addresses } => {
                write!(f, "{ingress}: addresses {}", addresses.join(","))
            }
            Self::Report { ingress, message, .. } => write!(f, "{ingress}: {message}"),
            Self::ReportConfig { message, .. } => write!(f, "ConfigMap {}: {message}", config_map()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::desired::desired;
    use crate::view::{Ingress, Service};

    fn service_key() -> ObjectKey {
        ObjectKey::new("ingress-nginx", "c")
    }

    fn set_ingress(view: &mut View, class: &str, address: Option<&str>) {
        let status = address.map(|ip| json!({"loadBalancer": {"ingress": [{"ip": ip}]}}));
        let object = json!({
            "metadata": {
                "name": "w",
                "namespace": "d",
                "annotations": {"kubernetes.io/ingress.class": class},
            },
            "spec": {"rules": [{"host": "w.test"}]},
            "status": status,
        });

        let ingress = Ingress::of(&serde_json::from_value(object).unwrap());
        view.ingresses.set(ObjectKey::new("d", "w"), Some(ingress));
    }

    fn planned_operations(view: &View) -> Vec<String> {
        let nodes = [[192, 0, 2, 1].into()].into();
        let addresses = addresses(view, &service_key(), &nodes);
        let operations = plan(
            view,
            &Selection::all(view),
            &desired(view).problems,
            &addresses,
            &BTreeSet::new(),
        );
        operations.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn addresses_are_written_until_nothing_differs() {
        let mut view = View::default();

        set_ingress(&mut view, "nginx", None);
        assert_eq!(planned_operations(&view), ["d/w: addresses 192.0.2.1"]);

        set_ingress(&mut view, "nginx", Some("192.0.2.1"));
        assert_eq!(planned_operations(&view), Vec::<String>::new());

        let object = json!({
            "spec": {},
            "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}},
        });
        let balancer = Service::of(&serde_json::from_value(object).unwrap());
        view.services.set(service_key(), Some(balancer));
        assert_eq!(planned_operations(&view), ["d/w: addresses 203.0.113.1"]);

        set_ingress(&mut view, "other", Some("203.0.113.1"));
        assert_eq!(
            planned_operations(&view),
            ["d/w: addresses "],
            "it belongs to another controller now"
        );

        set_ingress(&mut view, "other", Some("198.51.100.1"));
        assert_eq!(planned_operations(&view), Vec::<String>::new());
    }
}
