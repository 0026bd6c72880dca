//! Gateways whose certificate is missing or invalid, from the conditions that their controller writes.

use kube::Api;
use kube::api::{DynamicObject, ListParams};
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::gateway::GROUP;
use svcnet_api::types::ObjectKey;
use svcnet_runtime::lenient::Lenient as _;

/// None where the API does not serve Gateways, or not to this user.
pub(crate) async fn certificate_problems(client: &kube::Client) -> Vec<String> {
    let gateways =
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, "v1", "Gateway"), "gateways");
    let listed = Api::<DynamicObject>::all_with(client.clone(), &gateways);
    let listed = listed.list_leniently(&ListParams::default()).await;
    let gateways = listed.map(|list| list.items).unwrap_or_default();
    gateways.iter().flat_map(problems_of).collect()
}

pub(crate) fn problems_of(gateway: &DynamicObject) -> Vec<String> {
    problems(&ObjectKey::of(&gateway.metadata), &gateway.data["status"])
}

fn problems(gateway: &ObjectKey, status: &Value) -> Vec<String> {
    let listeners = status.list("listeners").iter();
    let problems = listeners.filter_map(|listener| {
        let mut conditions = listener.list("conditions").iter();
        let invalid = conditions.find(|condition| {
            condition.text("status") == "False" && condition.text("reason") == "InvalidCertificateRef"
        })?;
        let (name, why) = (listener.text("name"), invalid.text("message"));
        Some(format!(
            "Gateway {gateway}: listener {name}: {why}. To create a Secret: kubectl -n {} create secret tls NAME --cert FILE --key FILE",
            gateway.namespace
        ))
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_listener_without_its_certificate_is_named() {
        let condition = |reason: &str| json!({"type": "ResolvedRefs", "status": "False", "reason": reason, "message": "no Secret a"});
        let status = json!({"listeners": [
            {"name": "http", "conditions": [condition("InvalidRouteKinds")]},
            {"name": "https", "conditions": [condition("InvalidCertificateRef")]},
        ]});
        let problems = problems(&ObjectKey::new("shop", "web"), &status);
        assert_eq!(problems.len(), 1);
        assert!(
            problems[0].starts_with("Gateway shop/web: listener https: no Secret a. To create"),
            "{problems:?}"
        );
    }
}
