//! Writes IPAddresses and ServiceCIDRs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::{IPAddress, IPAddressSpec, ParentReference, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use serde_json::json;
use svcnet_model::read::condition::ConditionStatus;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::controller::Writer;

use super::{Event, LABEL_FAMILY, LABEL_MANAGED_BY, MANAGER, Plan};
use crate::alloc::STILL_IN_USE;
use crate::family::Family;
use crate::requests::{condition, delete, ignore_not_found, merge, patch_status};

pub(super) async fn apply(plan: Plan, writer: &mut Writer<Event>) -> Result<(), kube::Error> {
    let addresses: Api<IPAddress> = Api::all(writer.client.clone());
    let cidrs: Api<ServiceCIDR> = Api::all(writer.client.clone());

    match plan {
        Plan::Create { address, service } => {
            let object = object(address, service);
            let stored = addresses.create(&PostParams::default(), &object).await?;
            writer.stored(Event::Address, stored);
        }
        Plan::Delete { address, uid } => {
            delete(&addresses, &address.to_string(), &uid, DeleteParams::default()).await?;
        }
        Plan::Relabel { address } => {
            let patch = json!({"metadata": {"labels": {LABEL_MANAGED_BY: MANAGER}}});
            ignore_not_found(merge(&addresses, &address.to_string(), patch).await)?;
        }
        Plan::SetTerminating { cidr } => {
            let condition = condition(
                "Ready",
                ConditionStatus::False,
                Some("Terminating"),
                Some(STILL_IN_USE),
            );
            let patch = json!({"status": {"conditions": [condition]}});
            let stored = patch_status(&cidrs, &cidr, patch).await?;
            writer.stored(Event::Cidr, stored);

            tracing::info!(
                object.kind = "ServiceCIDR",
                object.name = cidr,
                reason = "InUse",
                "deletion of the range waits until its addresses are released"
            );
        }
        Plan::Finalize {
            cidr,
            version,
            finalizers,
        } => {
            let patch = version.conditional(json!({"metadata": {"finalizers": finalizers}}));
            ignore_not_found(merge(&cidrs, &cidr, patch).await)?;
        }
    }

    Ok(())
}

fn object(address: IpAddr, service: ObjectKey) -> IPAddress {
    let labels = BTreeMap::from([
        (LABEL_FAMILY.to_string(), Family::of(address).as_str().to_string()),
        (LABEL_MANAGED_BY.to_string(), MANAGER.to_string()),
    ]);

    IPAddress {
        metadata: ObjectMeta {
            name: Some(address.to_string()),
            labels: Some(labels),
            ..ObjectMeta::default()
        },
        spec: IPAddressSpec {
            parent_ref: ParentReference {
                group: Some(String::new()),
                resource: "services".to_string(),
                namespace: Some(service.namespace),
                name: service.name,
            },
        },
    }
}
