//! Writes a Service's addresses, or the reason why it has none, and reports both in Events.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use serde_json::{Value, json};
use svcnet_model::metallb::CONDITION_ADDRESS;
use svcnet_runtime::controller::Writer;
use svcnet_runtime::events::reference;

use super::addresses::quoted_list;
use super::service::{ANNOTATION_POOL, Record};
use super::{Event, Plan};
use crate::requests::patch_status;

/// The reason of the Event and of the condition.
const FAILED: &str = "AllocationFailed";

pub(super) async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    let object = reference::<Service>(&plan.service, plan.version.uid.as_str());
    if let Some(why) = &plan.failure {
        let message = format!("Failed to allocate IP for \"{}\": {why}", plan.service);
        writer.recorder.warning(object.clone(), FAILED, message);
    }

    let Some(record) = &plan.record else {
        return Ok(());
    };

    let mut patch = patch(record, &plan.before, Timestamp::now());
    if plan.changes_addresses() {
        patch["status"]["loadBalancer"]["ingress"] = ingress(&record.addresses);
    }
    let patch = plan.version.conditional(patch);

    let services: Api<Service> = Api::namespaced(writer.client.clone(), &plan.service.namespace);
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

/// The strategic patch from one record to another, without the addresses. Other conditions stay.
fn patch(record: &Record, before: &Record, now: Timestamp) -> Value {
    let mut patch = json!({});
    if record.pool != before.pool {
        patch["metadata"]["annotations"] = json!({ANNOTATION_POOL: record.pool});
    }

    if record.refusal != before.refusal {
        patch["status"]["conditions"] = match &record.refusal {
            Some(why) => json!([{
                "type": CONDITION_ADDRESS, "status": "False", "reason": FAILED, "message": why,
                "lastTransitionTime": now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            }]),
            None => json!([{"$patch": "delete", "type": CONDITION_ADDRESS}]),
        };
    }

    patch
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
        let given = Record {
            addresses: vec!["10.0.0.1".parse().unwrap()],
            pool: Some("a".to_string()),
            refusal: None,
        };
        let patch = |record: &Record, before: &Record| patch(record, before, Timestamp::UNIX_EPOCH);
        assert_eq!(
            patch(&refused, &Record::default()),
            json!({"status": {"conditions": [{
                "type": "svcnet.io/LoadBalancerAddress", "status": "False", "reason": "AllocationFailed",
                "message": "no available IPs", "lastTransitionTime": "1970-01-01T00:00:00Z",
            }]}})
        );
        assert_eq!(
            patch(&given, &refused),
            json!({
                "metadata": {"annotations": {"metallb.io/ip-allocated-from-pool": "a"}},
                "status": {"conditions": [{"$patch": "delete", "type": "svcnet.io/LoadBalancerAddress"}]},
            })
        );
    }
}
