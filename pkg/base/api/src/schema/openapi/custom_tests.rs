//! The expected definitions are those that kube-apiserver 1.34 publishes for the same schema.

use serde_json::{Value, json};

use super::*;
use crate::kind::Defined;

const NAME: &str = "com.example.v1.Widget";

fn widgets() -> Kind {
    Kind {
        group: "example.com",
        kind: "Widget",
        plural: "widgets",
        status: true,
        scales: true,
        selectable_fields: &["spec.s"],
        defined: Some(Defined { list_kind: "Widgets" }),
        ..Kind::BASE
    }
}

fn schema() -> Published {
    let spec = json!({
        "type": "object",
        "required": ["n", "s"],
        "example": {},
        "properties": {
            "s": {"type": "string", "default": "x", "enum": ["x"]},
            "i": {"x-kubernetes-int-or-string": true},
            "n": {"type": "object", "nullable": true, "additionalProperties": true},
            "e": {"type": "object", "x-kubernetes-embedded-resource": true},
            "x": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"a": {}}},
        },
    });
    Published::new(json!({"type": "object", "properties": {"spec": spec}}))
}

fn parse(document: &Document) -> Value {
    serde_json::from_slice(&document.json()).unwrap()
}

#[test]
fn version_3_has_the_schema_and_all_that_it_refers_to() {
    let document = custom_document(&[(&widgets(), schema())]);
    let text = String::from_utf8(document.json()).unwrap();
    let document = parse(&document);
    let schemas = &document["components"]["schemas"];

    for reference in text.split(paths::SCHEMAS).skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(schemas[name].is_object(), "{name}");
    }

    let spec = &schemas[NAME]["properties"]["spec"];
    assert_eq!(spec.get("example"), None);
    assert_eq!(spec["properties"]["s"]["default"], "x");
    assert_eq!(
        spec["properties"]["i"]["anyOf"],
        json!([{"type": "integer"}, {"type": "string"}])
    );
    assert_eq!(spec["properties"]["e"]["required"], json!(["kind", "apiVersion"]));
    assert_eq!(
        schemas[NAME]["x-kubernetes-selectable-fields"],
        json!([{"fieldPath": "spec.s"}])
    );
    assert_eq!(
        schemas["com.example.v1.Widgets"]["x-kubernetes-group-version-kind"][0]["kind"],
        "Widgets"
    );

    let scale = &document["paths"]["/apis/example.com/v1/namespaces/{namespace}/widgets/{name}/scale"];
    let patches: Vec<&String> = scale["patch"]["requestBody"]["content"]
        .as_object()
        .unwrap()
        .keys()
        .collect();

    assert_eq!(
        patches,
        [
            "application/apply-patch+yaml",
            "application/json-patch+json",
            "application/merge-patch+json"
        ]
    );
}

#[test]
fn version_2_omits_what_kubectl_would_reject_valid_objects_for() {
    let open = Kind {
        kind: "Open",
        plural: "opens",
        ..widgets()
    };
    let schemaless = Published::new(json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}));
    let document = parse(&custom_v2_document(&[
        (&widgets(), schema()),
        (&open, schemaless),
    ]));

    let mut spec = document["definitions"][NAME]["properties"]["spec"].clone();
    let embedded = spec["properties"].as_object_mut().unwrap().remove("e").unwrap();
    let metadata = "#/definitions/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
    assert_eq!(embedded["properties"]["metadata"]["$ref"], metadata);
    assert_eq!(
        spec,
        json!({
            "type": "object",
            "required": ["s"],
            "properties": {
                "s": {"type": "string", "enum": ["x"]},
                "i": {"x-kubernetes-int-or-string": true},
                "n": {"additionalProperties": true},
                "x": {"x-kubernetes-preserve-unknown-fields": true},
            },
        })
    );

    assert_eq!(
        document["definitions"]["com.example.v1.Open"].get("properties"),
        None
    );
    assert!(document["definitions"]["io.k8s.api.core.v1.Pod"].is_object());
}

#[test]
fn a_custom_kind_joins_the_built_in_kinds_of_its_group_version() {
    let kind = Kind {
        group: "metallb.io",
        version: "v1beta1",
        ..widgets()
    };
    let document = parse(&custom_document(&[(&kind, schema())]));

    for name in ["io.metallb.v1beta1.Widget", "io.metallb.v1beta1.IPAddressPool"] {
        assert!(document["components"]["schemas"][name].is_object(), "{name}");
    }
}

#[test]
fn the_protobuf_form_appends_custom_definitions() {
    let kind = widgets();
    let published = schema();
    let definitions = published.definitions(&kind, Format::V2);
    let expected: Vec<u8> = definitions
        .iter()
        .flat_map(|(name, schema)| v2::encode_definition(name, schema))
        .collect();

    assert!(
        custom_v2_protobuf(&[(&kind, published)])
            .json()
            .ends_with(&expected)
    );
}
