//! Objects whose class, parent or target does not exist, so that no controller writes their status.

use svcnet_model::types::ObjectKey;
use svcnet_runtime::feature::ProblemId;

use super::Refusal;
use crate::view::View;
use crate::view::selection::Selection;

pub(super) fn of_other_kinds(view: &View) -> Vec<Refusal<'_>> {
    let objects = &view.gateway;
    let mut found = Vec::new();

    for (key, gateway) in objects.gateways.iter() {
        let class = &gateway.spec.class;
        if objects.classes.get(&ObjectKey::new("", class)).is_none() {
            found.push(Refusal::new(
                "Gateway",
                key,
                format!("the GatewayClass {class} does not exist"),
            ));
        }
    }

    for (key, set) in objects.listener_sets.iter() {
        if let Some(gateway) = &set.spec.gateway
            && objects.gateways.get(gateway).is_none()
        {
            found.push(Refusal::new(
                "ListenerSet",
                key,
                format!("the Gateway {gateway} does not exist"),
            ));
        }
    }

    for (key, policy) in objects.tls_policies.iter() {
        for (name, section) in &policy.spec.targets {
            let target = ObjectKey::new(&key.namespace, name);
            let text = match view.services.get(&target) {
                None => format!("the Service {target} does not exist"),
                Some(service)
                    if !section.is_empty() && service.ports.iter().all(|port| port.name != *section) =>
                {
                    format!("the Service {target} has no port named {section}")
                }
                Some(_) => continue,
            };
            found.push(Refusal {
                id: ProblemId::SettingIgnored,
                ..Refusal::new("BackendTLSPolicy", key, text)
            });
        }
    }
    found
}

pub(super) fn of_routes<'v>(view: &'v View, selected: &'v Selection) -> Vec<Refusal<'v>> {
    let objects = &view.gateway;
    let mut found = Vec::new();

    for (kind, key, route) in selected.routes_in(view) {
        for parent in &route.spec.parents {
            if let Some(gateway) = &parent.gateway
                && objects.gateways.get(gateway).is_none()
            {
                found.push(Refusal {
                    has_finding: true,
                    ..Refusal::new(kind.name(), key, format!("the Gateway {gateway} does not exist"))
                });
            }
            if let Some(set) = &parent.set
                && objects.listener_sets.get(set).is_none()
            {
                found.push(Refusal::new(
                    kind.name(),
                    key,
                    format!("the ListenerSet {set} does not exist"),
                ));
            }
        }
    }

    found
}
