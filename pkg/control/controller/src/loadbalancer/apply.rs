//! Writes a Service's addresses, or the reason why it has none, and reports both in Events.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use serde_json::{Map, Value, json};
use svcnet_model::metallb::CONDITION_ADDRESS;
use svcnet_runtime::controller::Writer;
use svcnet_runtime::events::reference;

use super::addresses::quoted_list;
use super::node_addresses::pending_patch;
use super::service::{ANNOTATION_POOL, Record};
use super::{Event, Plan};
use crate::requests::patch_status;

/// The reason of the Event and of the condition.
const FAILED: &str = "AllocationFailed";

pub(super) async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    let object = reference::<Service>(&plan.service, plan.version.uid.as_str());
    if let Some(reason) = &plan.failure {
        let message = format!("Failed to allocate IP for \"{}\": {reason}", plan.service);
        writer.recorder.warning(object.clone(), FAILED, message);
    }

    let Some(record) = &plan.record else {
        return Ok(());
    };

    let services: Api<Service> = Api::namespaced(writer.client.clone(), &plan.service.namespace);
    if plan.moves_to_node {
        let patch = plan.version.conditional(pending_patch());
        let stored = patch_status(&services, &plan.service.name, patch).await?;
        writer.stored(Event::Service, stored);
        return Ok(());
    }

    let ingress = if plan.changes_addresses() {
        Some(ingress(&record.addresses))
    } else {
        None
    };
    let patch = plan
        .version
        .conditional(patch(record, &plan.before, ingress, Timestamp::now()));

    let stored = patch_status(&services, &plan.service.name, patch).await?;
    writer.stored(Event::Service, stored);

    if !plan.changes_addresses() {
        return Ok(());
    }

    let addresses = quoted_list(&record.addresses);
    tracing::info!(
        object.kind = "Service",
        object.ns = plan.service.namespace,
        object.name = plan.service.name,
        addresses,
        "assigned LoadBalancer addresses to the Service"
    );

    if !record.addresses.is_empty() {
        let message = format!("Assigned IP {addresses}");
        writer.recorder.normal(object, "IPAllocated", message);
    }
    Ok(())
}

fn ingress(addresses: &[IpAddr]) -> Value {
    // In a patch, null removes the field, while an empty list would be stored.
    if addresses.is_empty() {
        return Value::Null;
    }
    addresses
        .iter()
        .map(|address| json!({"ip": address.to_string()}))
        .collect()
}

/// The strategic patch from one record to another. The addresses are written only if `ingress` is given.
/// Other conditions stay.
fn patch(record: &Record, before: &Record, ingress: Option<Value>, now: Timestamp) -> Value {
    let mut status = Map::new();
    if let Some(ingress) = ingress {
        status.insert("loadBalancer".into(), json!({"ingress": ingress}));
    }
    if record.refusal != before.refusal {
        let condition = match &record.refusal {
            Some(reason) => json!({
                "type": CONDITION_ADDRESS,
                "status": "False",
                "reason": FAILED,
                "message": reason,
                "lastTransitionTime": now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            }),
            None => json!({"$patch": "delete", "type": CONDITION_ADDRESS}),
        };
        status.insert("conditions".into(), json!([condition]));
    }

    let mut patch = Map::new();
    if record.pool != before.pool {
        patch.insert(
            "metadata".into(),
            json!({"annotations": {ANNOTATION_POOL: record.pool}}),
        );
    }
    if !status.is_empty() {
        patch.insert("status".into(), status.into());
    }
    patch.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_has_only_what_changed() {
        let refused = Record {
            refusal: Some("no available IPs".to_string()),
            ..Record::default()
        };
        let assigned = Record {
            addresses: vec!["10.0.0.1".parse().unwrap()],
            pool: Some("a".to_string()),
            refusal: None,
        };

        assert_eq!(
            patch(&refused, &Record::default(), None, Timestamp::UNIX_EPOCH),
            json!({
                "status": {
                    "conditions": [{
                        "type": "svcnet.io/LoadBalancerAddress",
                        "status": "False",
                        "reason": "AllocationFailed",
                        "message": "no available IPs",
                        "lastTransitionTime": "1970-01-01T00:00:00Z",
                    }],
                },
            })
        );
        assert_eq!(
            patch(&assigned, &refused, None, Timestamp::UNIX_EPOCH),
            json!({
                "metadata": {"annotations": {"metallb.io/ip-allocated-from-pool": "a"}},
                "status": {"conditions": [{"$patch": "delete", "type": "svcnet.io/LoadBalancerAddress"}]},
            })
        );
    }
}
