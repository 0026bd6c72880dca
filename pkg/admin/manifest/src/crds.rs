//! MetalLB's kinds, for clusters without MetalLB.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceColumnDefinition, CustomResourceDefinition, CustomResourceDefinitionNames,
    CustomResourceDefinitionSpec, CustomResourceDefinitionVersion, CustomResourceSubresourceStatus,
    CustomResourceSubresources, CustomResourceValidation,
};
use svcnet_api::Kind;
use svcnet_api::metallb::GROUP;
use svcnet_api::registry::kinds;
use svcnet_api::schema::custom_schema;

use crate::meta::object_meta;

fn all() -> impl Iterator<Item = &'static Kind> {
    kinds().iter().filter(|kind| kind.group == GROUP)
}

fn name(kind: &Kind) -> String {
    format!("{}.{}", kind.plural, kind.group)
}

/// The names of the definitions, as in `ipaddresspools.metallb.io`.
pub(crate) fn names() -> impl Iterator<Item = String> {
    all().map(name)
}

/// The definitions with these names, with MetalLB's own schemas.
pub(crate) fn definitions(names: &[String]) -> impl Iterator<Item = CustomResourceDefinition> {
    all().filter(|kind| names.contains(&name(kind))).map(definition)
}

/// The columns of `kubectl get`, as in MetalLB's own definitions.
fn columns(kind: &Kind) -> Vec<CustomResourceColumnDefinition> {
    match kind.kind {
        "IPAddressPool" => vec![
            column("Auto Assign", "boolean", ".spec.autoAssign"),
            column("Avoid Buggy IPs", "boolean", ".spec.avoidBuggyIPs"),
            column("Addresses", "string", ".spec.addresses"),
        ],
        "L2Advertisement" => vec![
            column("IPAddressPools", "string", ".spec.ipAddressPools"),
            column(
                "IPAddressPool Selectors",
                "string",
                ".spec.ipAddressPoolSelectors",
            ),
            column("Interfaces", "string", ".spec.interfaces"),
        ],
        "BGPPeer" => vec![
            column("Address", "string", ".spec.peerAddress"),
            column("ASN", "string", ".spec.peerASN"),
        ],
        "BGPAdvertisement" => vec![
            column("IPAddressPools", "string", ".spec.ipAddressPools"),
            column("Peers", "string", ".spec.peers"),
        ],
        "Community" => Vec::new(),
        _ => vec![
            column("Allocated Node", "string", ".status.node"),
            column("Service Name", "string", ".status.serviceName"),
            column("Service Namespace", "string", ".status.serviceNamespace"),
        ],
    }
}

fn column(name: &str, type_: &str, path: &str) -> CustomResourceColumnDefinition {
    CustomResourceColumnDefinition {
        name: name.to_string(),
        type_: type_.to_string(),
        json_path: path.to_string(),
        ..CustomResourceColumnDefinition::default()
    }
}

fn definition(kind: &Kind) -> CustomResourceDefinition {
    let schema = custom_schema(kind).and_then(|schema| serde_json::from_value(schema).ok());
    let version = CustomResourceDefinitionVersion {
        additional_printer_columns: Some(columns(kind)),
        name: kind.version.to_string(),
        served: true,
        storage: true,
        schema: Some(CustomResourceValidation {
            open_api_v3_schema: schema,
        }),
        subresources: Some(CustomResourceSubresources {
            status: Some(CustomResourceSubresourceStatus(serde_json::json!({}))),
            ..CustomResourceSubresources::default()
        }),
        ..CustomResourceDefinitionVersion::default()
    };

    CustomResourceDefinition {
        metadata: object_meta(&name(kind), None),
        spec: CustomResourceDefinitionSpec {
            group: kind.group.to_string(),
            names: CustomResourceDefinitionNames {
                kind: kind.kind.to_string(),
                list_kind: Some(format!("{}List", kind.kind)),
                plural: kind.plural.to_string(),
                singular: Some(kind.singular.to_string()),
                ..CustomResourceDefinitionNames::default()
            },
            scope: "Namespaced".to_string(),
            versions: vec![version],
            ..CustomResourceDefinitionSpec::default()
        },
        status: None,
    }
}
