//! The kinds that extend the API.

use serde_json::{Value, json};
use svcnet_api::ApiError;
use svcnet_api::registry::by_kind;

use super::{WireType, Writer, body, decode, encode_key};
use crate::decode::{FieldValidation, object};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const VERSION: &str = "apiextensions.k8s.io/v1";
const KIND: &str = "CustomResourceDefinition";

fn message(number: u32, bytes: impl AsRef<[u8]>) -> Writer {
    Writer::default().bytes(number, bytes)
}

fn double(mut writer: Writer, number: u32, value: f64) -> Writer {
    encode_key(number, WireType::SixtyFourBit, &mut writer.encoded);
    writer.encoded.extend(value.to_le_bytes());
    writer
}

/// A schema with the zero values that Go always sends.
fn schema(type_: &str) -> Writer {
    let mut schema = message(5, type_);
    for string_field in [1, 2, 4, 6, 7, 15] {
        schema = schema.bytes(string_field, "");
    }

    for bool_field in [10, 12, 18, 37, 39, 40] {
        schema = schema.int(bool_field, 0);
    }
    schema
}

fn property(name: &str, schema: Writer) -> Writer {
    message(1, name).bytes(2, schema)
}

fn definition(schema: Writer) -> Vec<u8> {
    let version = message(1, "v1").int(2, 0).int(3, 1).int(7, 0);
    let version = version.bytes(4, message(1, schema)).bytes(5, message(1, ""));
    body(VERSION, KIND, message(2, message(7, version).int(10, 0)))
}

fn decode_definition(media: &str, body: &[u8]) -> Result<(Value, Vec<String>), ApiError> {
    object(
        by_kind(VERSION, KIND).unwrap(),
        None,
        media,
        body,
        FieldValidation::Warn,
    )
}

fn from_json(schema: &Value) -> Result<(Value, Vec<String>), ApiError> {
    let version = json!({
        "name": "v1",
        "served": false,
        "storage": true,
        "deprecated": false,
        "schema": {"openAPIV3Schema": schema},
        "subresources": {"status": {}},
    });
    let definition = json!({"spec": {"versions": [version], "preserveUnknownFields": false}});
    decode_definition("application/json", definition.to_string().as_bytes())
}

fn schema_of(definition: &Value) -> &Value {
    &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
}

fn raw_json(text: &str) -> Writer {
    message(1, text)
}

#[test]
fn a_schema_is_the_same_in_protobuf_and_json() {
    let number = double(double(schema("number"), 11, 0.0), 9, 1.5).bytes(8, raw_json("0"));
    let text = schema("string").int(14, 0).int(37, 1).bytes(8, raw_json(r#""""#));
    let text = text.bytes(20, raw_json(r#""""#)).bytes(20, "");

    let closed = schema("object").bytes(30, Writer::default().int(1, 0));
    let closed = closed
        .bytes(8, raw_json("{}"))
        .bytes(36, raw_json(r#"{"a":null,"b":[]}"#));

    let map = schema("object").bytes(30, Writer::default().int(1, 1).bytes(2, schema("").int(38, 1)));
    let list = schema("array").bytes(24, message(1, schema("boolean").bytes(8, raw_json("false"))));
    let tuple = schema("array")
        .bytes(24, message(2, schema("string")))
        .bytes(42, "set");

    let root = schema("object")
        .bytes(29, property("number", number))
        .bytes(29, property("text", text))
        .bytes(29, property("closed", closed))
        .bytes(29, property("map", map))
        .bytes(29, property("list", list))
        .bytes(29, property("tuple", tuple))
        .bytes(32, property("map", message(2, "list")))
        .bytes(44, message(1, "true").bytes(2, "").int(6, 0));

    let expected = json!({
        "type": "object",
        "dependencies": {"map": ["list"]},
        "x-kubernetes-validations": [{"rule": "true", "optionalOldSelf": false}],
        "properties": {
            "number": {"type": "number", "minimum": 0, "maximum": 1.5, "default": 0},
            "text": {"type": "string", "minLength": 0, "nullable": true, "default": "", "enum": ["", null]},
            "closed": {
                "type": "object",
                "additionalProperties": false,
                "default": {},
                "example": {"a": null, "b": []},
            },
            "map": {"type": "object", "additionalProperties": {"x-kubernetes-preserve-unknown-fields": true}},
            "list": {"type": "array", "items": {"type": "boolean", "default": false}},
            "tuple": {"type": "array", "items": [{"type": "string"}], "x-kubernetes-list-type": "set"},
        },
    });

    let decoded = decode_definition(PROTOBUF, &definition(root)).unwrap();
    let (from_protobuf, _) = &decoded;

    assert_eq!(schema_of(from_protobuf), &expected);
    assert_eq!(decoded, from_json(&expected).unwrap());
}

/// The results are those of kube-apiserver 1.34.
#[test]
fn schemas_in_json_are_decoded_as_in_go() {
    let items = json!({
        "type": "number",
        "bar": 1,
        "minimum": 0.0,
        "nullable": false,
        "description": "",
        "required": [],
        "properties": {},
        "enum": [],
        "default": null,
        "items": "x",
    });
    let (definition, warnings) = from_json(&json!({"foo": 1, "items": items})).unwrap();

    assert_eq!(
        schema_of(&definition),
        &json!({"items": {"type": "number", "minimum": 0}})
    );
    assert_eq!(
        warnings,
        [r#"unknown field "spec.versions[0].schema.openAPIV3Schema.foo""#]
    );

    let field = "Go struct field JSONSchemaProps.spec.versions.schema.openAPIV3Schema";
    for (schema, suffix) in [
        (
            json!({"items": {"type": 5}}),
            format!("number into {field}.items of type string"),
        ),
        (
            json!({"items": [5]}),
            format!("number into {field}.items of type v1.JSONSchemaProps"),
        ),
        (
            json!({"minimum": "x"}),
            format!("string into {field}.minimum of type float64"),
        ),
        (
            json!({"dependencies": {"a": [1]}}),
            format!("number into {field}.dependencies of type string"),
        ),
        (
            json!({"additionalProperties": "x"}),
            "boolean or JSON schema expected".to_string(),
        ),
    ] {
        let error = from_json(&schema).unwrap_err();
        assert!(error.message.ends_with(&suffix), "{error}");
    }
}

fn decode_nested(levels: usize) -> Result<Value, ApiError> {
    let mut root = schema("string");
    for _ in 0..levels {
        root = schema("object").bytes(29, property("a", root));
    }

    decode(&definition(root))
}

#[test]
fn schemas_have_a_limited_depth_and_finite_numbers() {
    assert!(decode_nested(55).is_ok());
    assert!(
        decode_nested(1000)
            .unwrap_err()
            .message
            .contains("nested too deeply")
    );

    let error = decode(&definition(double(schema("number"), 9, f64::NAN))).unwrap_err();
    assert!(error.message.contains("not finite"), "{error}");
}

#[test]
fn rules_of_policies_embed_two_structs() {
    let rule = message(1, "").bytes(2, "v1").bytes(3, "pods");
    let named = message(1, "web").bytes(2, message(1, "CREATE").bytes(2, rule));
    let spec = message(2, message(3, named));
    let body = body(
        "admissionregistration.k8s.io/v1",
        "ValidatingAdmissionPolicy",
        message(2, spec),
    );

    assert_eq!(
        decode(&body).unwrap()["spec"]["matchConstraints"]["resourceRules"],
        json!([{
            "resourceNames": ["web"],
            "operations": ["CREATE"],
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["pods"],
        }])
    );
}
