//! Checks a policy's expressions against the schemas of the kinds that it matches, for `status.typeChecking`.
//! The result is only advisory: evaluation does not use these types.

use serde_json::{Value, json};
use svcnet_api::schema::{self, SchemaNode};
use svcnet_api::{Fields as _, Kind, registry};
use svcnet_cel::{Type, escape};

use crate::expression::Compiler;

/// Maximum kinds that a policy is checked against (as in Kubernetes).
const KINDS_MAX: usize = 10;
/// No warnings are added once they have this many bytes, so that the policy stays small enough to update.
const WARNINGS_BYTES_MAX: usize = 256 << 10;

/// The kinds that a server serves.
pub trait Schemas {
    fn kinds(&self) -> Vec<&'static Kind>;

    /// The `openAPIV3Schema` of a kind that a CustomResourceDefinition defines.
    fn custom_schema(&self, kind: &'static Kind) -> Option<Value>;
}

/// Returns the `expressionWarnings` of a policy.
pub fn type_check(policy: &Value, schemas: &dyn Schemas) -> Vec<Value> {
    let spec = &policy["spec"];
    let mut kinds = schemas.kinds();
    let params = params_type(&spec["paramKind"], &kinds, schemas);

    kinds.retain(|kind| is_listed(&spec["matchConstraints"], kind));
    kinds.sort_by_key(|kind| (kind.group, kind.version, kind.kind));

    let mut compilers = Vec::new();
    for kind in kinds.into_iter().take(KINDS_MAX) {
        let Some(object) = type_of(kind, schemas) else {
            continue;
        };
        let mut compiler = Compiler::new(&object, params.as_ref());
        compiler.declare(spec);
        compilers.push((kind, compiler));
    }

    let mut warnings = Vec::new();
    let mut bytes = 0;
    for (index, validation) in spec.list("validations").iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = validation.text(field);
            if source.is_empty() || bytes > WARNINGS_BYTES_MAX {
                continue;
            }

            let warning = check_all(&compilers, source);
            if !warning.is_empty() {
                bytes += warning.len();
                let field_ref = format!("spec.validations[{index}].{field}");
                warnings.push(json!({"fieldRef": field_ref, "warning": warning}));
            }
        }
    }

    warnings
}

/// The type of `params`, if the policy has a `paramKind`.
fn params_type(param_kind: &Value, kinds: &[&'static Kind], schemas: &dyn Schemas) -> Option<Type> {
    if !param_kind.is_object() {
        return None;
    }

    let declared = kinds
        .iter()
        .find(|kind| param_kind["kind"] == kind.kind && param_kind["apiVersion"] == kind.api_version())
        .and_then(|kind| type_of(kind, schemas));
    Some(declared.unwrap_or(Type::Dyn))
}

/// The issues of an expression with each kind. Empty if it has none.
fn check_all(compilers: &[(&'static Kind, Compiler)], source: &str) -> String {
    let mut issues = Vec::new();
    for (kind, compiler) in compilers {
        if let Err(error) = compiler.check(source) {
            issues.push(format!(
                "{}/{}, Kind={}: {error}\n",
                kind.group, kind.version, kind.kind
            ));
        }
    }

    issues.join("\n").chars().take(WARNINGS_BYTES_MAX).collect()
}

/// Whether a rule has the kind's group, version and resource without wildcards.
fn is_listed(constraints: &Value, kind: &Kind) -> bool {
    constraints.list("resourceRules").iter().any(|rule| {
        contains(rule.list("apiGroups"), kind.group)
            && contains(rule.list("apiVersions"), kind.version)
            && contains(rule.list("resources"), kind.plural)
    })
}

fn contains(list: &[Value], value: &str) -> bool {
    list.iter().any(|entry| entry == value)
}

fn type_of(kind: &'static Kind, schemas: &dyn Schemas) -> Option<Type> {
    Some(match schemas.custom_schema(kind) {
        Some(schema) => custom_type(&schema, kind.kind, true),
        None => built_in_type(SchemaNode::root(kind)?, kind.kind, &mut Vec::new()),
    })
}

/// The CEL type of a built-in schema. `enclosing` lists the structs around the node, to cut off recursive
/// types such as `JSONSchemaProps`.
fn built_in_type(node: SchemaNode, name: &str, enclosing: &mut Vec<&'static str>) -> Type {
    match node.type_() {
        schema::Type::List => Type::list(built_in_child(node.items(), name, "@idx", enclosing)),
        schema::Type::Map => {
            let values = built_in_child(node.additional_properties(), name, "@elem", enclosing);
            Type::map(Type::String, values)
        }
        schema::Type::Object => {
            let struct_name = node.struct_name();
            if !struct_name.is_empty() && enclosing.contains(&struct_name) {
                return Type::Dyn;
            }

            enclosing.push(struct_name);
            let mut fields = Vec::new();
            for (field, node) in node.properties() {
                let Some(field) = escape(field) else { continue };
                let declared = built_in_type(node, &format!("{name}.{field}"), enclosing);
                fields.push((field.to_string(), declared));
            }
            enclosing.pop();

            Type::object(name, fields)
        }
        schema::Type::String => Type::String,
        schema::Type::Bytes => Type::Bytes,
        schema::Type::Time => Type::Timestamp,
        schema::Type::Int32 | schema::Type::Int64 => Type::Int,
        schema::Type::Number => Type::Double,
        schema::Type::Boolean => Type::Bool,
        _ => Type::Dyn,
    }
}

fn built_in_child(
    node: Option<SchemaNode>,
    parent: &str,
    suffix: &str,
    enclosing: &mut Vec<&'static str>,
) -> Type {
    match node {
        Some(node) => built_in_type(node, &format!("{parent}.{suffix}"), enclosing),
        None => Type::Dyn,
    }
}

/// The CEL type of a custom resource's schema. The nesting limit of stored objects bounds the recursion.
fn custom_type(schema: &Value, name: &str, is_root: bool) -> Type {
    match (schema.text("type"), schema.text("format")) {
        ("array", _) => Type::list(custom_child(&schema["items"], name, "@idx")),
        ("object", _) if schema["additionalProperties"].is_object() => {
            let values = custom_child(&schema["additionalProperties"], name, "@elem");
            Type::map(Type::String, values)
        }
        ("object", _) => {
            let mut fields = Vec::new();
            if is_root || schema.flag("x-kubernetes-embedded-resource") {
                fields = resource_fields(name);
            }

            let implicit = fields.len();
            for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
                let Some(field) = escape(field) else { continue };
                if fields[..implicit].iter().all(|(existing, _)| *existing != field) {
                    fields.push((field.to_string(), custom_child(schema, name, &field)));
                }
            }

            Type::object(name, fields)
        }
        ("string", "byte") => Type::Bytes,
        ("string", "duration") => Type::Duration,
        ("string", "date" | "date-time") => Type::Timestamp,
        ("string", _) => Type::String,
        ("integer", _) => Type::Int,
        ("number", _) => Type::Double,
        ("boolean", _) => Type::Bool,
        _ => Type::Dyn,
    }
}

fn custom_child(schema: &Value, parent: &str, suffix: &str) -> Type {
    custom_type(schema, &format!("{parent}.{suffix}"), false)
}

/// The fields that every resource has.
fn resource_fields(name: &str) -> Vec<(String, Type)> {
    // All built-in kinds have the same metadata.
    let node = registry::by_kind("v1", "ConfigMap")
        .and_then(SchemaNode::root)
        .and_then(|root| root.property("metadata"));
    let metadata = built_in_child(node, name, "metadata", &mut Vec::new());

    vec![
        ("apiVersion".to_string(), Type::String),
        ("kind".to_string(), Type::String),
        ("metadata".to_string(), metadata),
    ]
}
