//! The output of `kubectl get`: the columns of each kind, and metav1.Table (pkg/printers in kube-apiserver).

mod duration;
mod endpoints;
mod event;
mod node;
mod pod;
mod service;

pub use duration::{age_since, human_duration};

pub(crate) use endpoints::{ENDPOINT_SLICE, ENDPOINTS};
pub(crate) use event::EVENT;
pub(crate) use node::NODE;
pub(crate) use pod::POD;
pub(crate) use service::{SERVICE, ingress_address};

use serde_json::{Value, json};

use crate::kind::{Column, Kind};
use crate::rules::Fields;
use crate::selector::LabelSelector;

/// The placeholder for empty cells.
const NONE: &str = "<none>";

/// The part of the object in each row of a Table (`includeObject` of metav1.TableOptions).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IncludeObject {
    None,
    /// kubectl needs it for `-A` and `--show-labels`.
    #[default]
    Metadata,
    Object,
}

impl IncludeObject {
    /// Parses the query parameter. Empty means metadata.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "None" => Some(Self::None),
            "" | "Metadata" => Some(Self::Metadata),
            "Object" => Some(Self::Object),
            _ => None,
        }
    }
}

/// A metav1.Table of objects of one kind. `list_metadata` belongs to the list, or to the object if it is a
/// single one. `now` is in seconds since the epoch.
pub fn table<'a>(
    kind: &Kind,
    objects: impl IntoIterator<Item = &'a Value>,
    list_metadata: &Value,
    include: IncludeObject,
    now: i64,
) -> Value {
    let rows: Vec<Value> = objects
        .into_iter()
        .map(|object| row(kind, object, include, now))
        .collect();
    json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": list_metadata,
        "columnDefinitions": definitions(kind),
        "rows": rows,
    })
}

/// `columnDefinitions`
pub fn definitions(kind: &Kind) -> Value {
    kind.columns.iter().map(definition).collect()
}

fn definition(column: &Column) -> Value {
    json!({
        "name": column.name,
        "type": column.type_,
        "format": column.format,
        "description": column.description,
        "priority": column.priority,
    })
}

pub fn row(kind: &Kind, object: &Value, include: IncludeObject, now: i64) -> Value {
    // Columns use the fields of the stored form.
    let stored = if kind.is_view() {
        Some(kind.to_stored(object.clone()))
    } else {
        None
    };
    let source = stored.as_ref().unwrap_or(object);
    let cells: Value = kind
        .columns
        .iter()
        .map(|column| (column.cell)(source, now))
        .collect();

    let object = match include {
        IncludeObject::None => return json!({"cells": cells}),
        IncludeObject::Metadata => json!({
            "kind": "PartialObjectMetadata",
            "apiVersion": "meta.k8s.io/v1",
            "metadata": object["metadata"],
        }),
        IncludeObject::Object => object.clone(),
    };
    json!({"cells": cells, "object": object})
}

pub(crate) const NAME: Column = Column {
    name: "Name",
    type_: "string",
    format: "name",
    description: "Name must be unique within a namespace. Is required when creating resources, although some \
                  resources may allow a client to request the generation of an appropriate name \
                  automatically. Name is primarily intended for creation idempotence and configuration \
                  definition. Cannot be updated. More info: \
                  https://kubernetes.io/docs/concepts/overview/working-with-objects/names#names",
    priority: 0,
    cell: |object, _| object["metadata"]["name"].clone(),
};

pub(crate) const AGE: Column = column(
    "Age",
    "CreationTimestamp is a timestamp representing the server time when this object was created. It is not \
     guaranteed to be set in happens-before order across separate operations. Clients may not set this \
     value. It is represented in RFC3339 form and is in UTC.",
    |object, now| json!(age_since(object["metadata"].text("creationTimestamp"), now)),
);

/// The creation timestamp, for kinds that show it instead of the age.
pub(crate) const CREATED_AT: Column = Column {
    type_: "date",
    ..column(
        "Created At",
        "CreationTimestamp is a timestamp representing the server time when this object was created.",
        |object, _| object["metadata"]["creationTimestamp"].clone(),
    )
};

/// A column of text, always shown.
pub(crate) const fn column(
    name: &'static str,
    description: &'static str,
    cell: fn(&Value, i64) -> Value,
) -> Column {
    Column {
        name,
        type_: "string",
        format: "",
        description,
        priority: 0,
        cell,
    }
}

/// Shows a column only with `-o wide`.
pub(crate) const fn wide(column: Column) -> Column {
    Column {
        priority: 1,
        ..column
    }
}

pub(crate) const fn integer(column: Column) -> Column {
    Column {
        type_: "integer",
        ..column
    }
}

/// `metav1.FormatLabelSelector`
pub(crate) fn format_selector(selector: &Value) -> String {
    match LabelSelector::from_json(selector) {
        Ok(selector) if selector.is_everything() => NONE.to_string(),
        Ok(selector) => selector.to_string(),
        Err(_) => "<error>".to_string(),
    }
}

/// A map of labels as `a=b,c=d`.
pub(crate) fn format_labels(owner: &Value, field: &str) -> Value {
    let labels: Vec<String> = owner
        .entries(field)
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    or_none(&labels.join(","))
}

pub(crate) fn or_none(text: &str) -> Value {
    json!(if text.is_empty() { NONE } else { text })
}

/// `a,b,c + 2 more...`, like the printers of endpoints.
fn abbreviate(items: &[String]) -> String {
    match items.get(..3) {
        Some(first) if items.len() > 3 => format!("{} + {} more...", first.join(","), items.len() - 3),
        _ => items.join(","),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{by_kind, kinds};

    /// Each kind with its columns, and those that only `-o wide` shows.
    const EXPECTED_COLUMNS: [(&str, &str, &str); 41] = [
        ("Namespace", "Name, Status, Age", ""),
        (
            "Node",
            "Name, Status, Roles, Age, Version",
            "Internal-IP, External-IP, OS-Image, Kernel-Version, Container-Runtime",
        ),
        (
            "Pod",
            "Name, Ready, Status, Restarts, Age",
            "IP, Node, Nominated Node, Readiness Gates",
        ),
        (
            "Service",
            "Name, Type, Cluster-IP, External-IP, Port(s), Age",
            "Selector",
        ),
        ("Endpoints", "Name, Endpoints, Age", ""),
        ("ConfigMap", "Name, Data, Age", ""),
        ("Secret", "Name, Type, Data, Age", ""),
        (
            "Event",
            "Last Seen, Type, Reason, Object, Message",
            "Subobject, Source, First Seen, Count, Name",
        ),
        ("EndpointSlice", "Name, AddressType, Ports, Endpoints, Age", ""),
        ("Lease", "Name, Holder, Age", ""),
        ("NetworkPolicy", "Name, Pod-Selector, Age", ""),
        ("Ingress", "Name, Class, Hosts, Address, Ports, Age", ""),
        ("IngressClass", "Name, Controller, Parameters, Age", ""),
        ("ServiceCIDR", "Name, CIDRs, Age", ""),
        ("IPAddress", "Name, ParentRef, Age", ""),
        (
            "ServiceL2Status",
            "Name, Allocated Node, Service Name, Service Namespace",
            "",
        ),
        (
            "IPAddressPool",
            "Name, Auto Assign, Avoid Buggy IPs, Addresses",
            "",
        ),
        (
            "L2Advertisement",
            "Name, IPAddressPools, IPAddressPool Selectors, Interfaces",
            "Node Selectors",
        ),
        ("CustomResourceDefinition", "Name, Created At", ""),
        ("ServiceAccount", "Name, Age", ""),
        (
            "ReplicationController",
            "Name, Desired, Current, Ready, Age",
            "Containers, Images, Selector",
        ),
        (
            "Deployment",
            "Name, Ready, Up-to-date, Available, Age",
            "Containers, Images, Selector",
        ),
        (
            "ReplicaSet",
            "Name, Desired, Current, Ready, Age",
            "Containers, Images, Selector",
        ),
        ("StatefulSet", "Name, Ready, Age", "Containers, Images"),
        (
            "DaemonSet",
            "Name, Desired, Current, Ready, Up-to-date, Available, Node Selector, Age",
            "Containers, Images, Selector",
        ),
        ("ControllerRevision", "Name, Controller, Revision, Age", ""),
        (
            "Job",
            "Name, Status, Completions, Duration, Age",
            "Containers, Images, Selector",
        ),
        (
            "CronJob",
            "Name, Schedule, Timezone, Suspend, Active, Last Schedule, Age",
            "Containers, Images, Selector",
        ),
        (
            "PersistentVolumeClaim",
            "Name, Status, Volume, Capacity, Access Modes, StorageClass, VolumeAttributesClass, Age",
            "VolumeMode",
        ),
        (
            "PersistentVolume",
            "Name, Capacity, Access Modes, Reclaim Policy, Status, Claim, StorageClass, \
             VolumeAttributesClass, Reason, Age",
            "VolumeMode",
        ),
        (
            "StorageClass",
            "Name, Provisioner, ReclaimPolicy, VolumeBindingMode, AllowVolumeExpansion, Age",
            "",
        ),
        (
            "PodDisruptionBudget",
            "Name, Min Available, Max Unavailable, Allowed Disruptions, Age",
            "",
        ),
        (
            "HorizontalPodAutoscaler",
            "Name, Reference, Targets, MinPods, MaxPods, Replicas, Age",
            "",
        ),
        (
            "PriorityClass",
            "Name, Value, Global-Default, Age, PreemptionPolicy",
            "",
        ),
        ("VolumeAttachment", "Name, Attacher, PV, Node, Attached, Age", ""),
        ("CSIStorageCapacity", "Name, Created At", ""),
        ("VolumeAttributesClass", "Name, DriverName, Age", ""),
        ("LimitRange", "Name, Created At", ""),
        ("ResourceQuota", "Name, Request, Limit, Age", ""),
        ("Role", "Name, Created At", ""),
        (
            "ClusterRoleBinding",
            "Name, Role, Age",
            "Users, Groups, ServiceAccounts",
        ),
    ];

    fn headings(columns: &[Column], include: fn(u8) -> bool) -> String {
        let names: Vec<&str> = columns
            .iter()
            .filter(|column| include(column.priority))
            .map(|column| column.name)
            .collect();
        names.join(", ")
    }

    #[test]
    fn columns_are_those_of_kube_apiserver() {
        for (kind, narrow, wide) in EXPECTED_COLUMNS {
            let columns = kinds().iter().find(|k| k.kind == kind).unwrap().columns;

            assert_eq!(headings(columns, |priority| priority == 0), narrow, "{kind}");
            assert_eq!(headings(columns, |priority| priority > 0), wide, "{kind}");
            assert_eq!(columns.iter().filter(|c| c.format == "name").count(), 1, "{kind}");
        }
    }

    #[test]
    fn a_table_includes_the_requested_part_of_objects() {
        let kind = by_kind("v1", "ConfigMap").unwrap();
        let object = json!({
            "kind": "ConfigMap",
            "apiVersion": "v1",
            "data": {"a": "1"},
            "metadata": {"name": "a", "namespace": "default", "creationTimestamp": "1970-01-01T00:00:00Z"},
        });
        let table = table(
            kind,
            [&object],
            &json!({"resourceVersion": "7"}),
            IncludeObject::default(),
            65,
        );

        assert_eq!(table["kind"], "Table");
        assert_eq!(table["apiVersion"], "meta.k8s.io/v1");
        assert_eq!(table["metadata"], json!({"resourceVersion": "7"}));
        assert_eq!(table["columnDefinitions"][0]["format"], "name");
        assert_eq!(table["rows"][0]["cells"], json!(["a", 1, "65s"]));
        assert_eq!(
            table["rows"][0]["object"],
            json!({
                "kind": "PartialObjectMetadata",
                "apiVersion": "meta.k8s.io/v1",
                "metadata": object["metadata"],
            })
        );
        assert_eq!(row(kind, &object, IncludeObject::Object, 0)["object"], object);
        assert!(row(kind, &object, IncludeObject::None, 0).get("object").is_none());
    }

    #[test]
    fn incomplete_objects_print() {
        for kind in kinds() {
            for object in [json!({}), json!({"spec": null, "metadata": []}), json!(7)] {
                let cells = row(kind, &object, IncludeObject::None, 0);
                assert_eq!(cells["cells"].as_array().map(Vec::len), Some(kind.columns.len()));
            }
        }
    }
}
