//! Checks a policy's expressions against the schemas of the kinds that it matches, for `status.typeChecking`.
//! The result is advice: evaluation does not use these types.

use serde_json::{Value, json};
use svcnet_api::schema::{self, SchemaNode};
use svcnet_api::{Fields as _, Kind, registry};
use svcnet_cel::{Type, escape};
use svcnet_sort::CompactSort as _;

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
    let wanted = &spec["paramKind"];
    let is_params = |kind: &&Kind| wanted["kind"] == kind.kind && wanted["apiVersion"] == kind.api_version();
    let params = kinds.iter().copied().find(is_params);
    let params = params.and_then(|kind| type_of(kind, schemas));
    let params = params.or_else(|| wanted.is_object().then_some(Type::Dyn));

    kinds.retain(|kind| is_named(&spec["matchConstraints"], kind));
    kinds.compact_sort_by_key(|kind| (kind.group, kind.version, kind.kind));
    let compiler = |kind: &'static Kind| {
        let mut compiler = Compiler::new(&type_of(kind, schemas)?, params.as_ref());
        compiler.declare(spec);
        Some((kind, compiler))
    };
    let compilers: Vec<_> = kinds.into_iter().take(KINDS_MAX).filter_map(compiler).collect();

    let (mut warnings, mut bytes) = (Vec::new(), 0);
    for (index, validation) in spec.list("validations").iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = validation.text(field);
            if source.is_empty() || bytes > WARNINGS_BYTES_MAX {
                continue;
            }
            let issues = compilers.iter().filter_map(|(kind, compiler)| {
                let issues = compiler.check(source, true).err()?;
                Some(format!(
                    "{}/{}, Kind={}: {issues}\n",
                    kind.group, kind.version, kind.kind
                ))
            });
            let warning = issues.collect::<Vec<_>>().join("\n");
            let warning: String = warning.chars().take(WARNINGS_BYTES_MAX).collect();
            if !warning.is_empty() {
                bytes += warning.len();
                warnings.push(
                    json!({"fieldRef": format!("spec.validations[{index}].{field}"), "warning": warning}),
                );
            }
        }
    }
    warnings
}

/// Whether a rule has the kind's group, version and resource without wildcards.
fn is_named(constraints: &Value, kind: &Kind) -> bool {
    constraints.list("resourceRules").iter().any(|rule| {
        let has = |list: &str, wanted: &str| rule.list(list).iter().any(|entry| entry == wanted);
        has("apiGroups", kind.group) && has("apiVersions", kind.version) && has("resources", kind.plural)
    })
}

fn type_of(kind: &'static Kind, schemas: &dyn Schemas) -> Option<Type> {
    Some(match schemas.custom_schema(kind) {
        Some(schema) => custom(&schema, kind.kind, true),
        None => built_in(SchemaNode::root(kind)?, kind.kind, &mut Vec::new()),
    })
}

/// `enclosing` has the names of the structs around the node: the schema of a schema is recursive.
fn built_in(node: SchemaNode, name: &str, enclosing: &mut Vec<&'static str>) -> Type {
    let mut inner = |node: Option<SchemaNode>, suffix: &str| {
        node.map_or(Type::Dyn, |node| {
            built_in(node, &format!("{name}.{suffix}"), enclosing)
        })
    };
    match node.type_() {
        schema::Type::List => Type::list(inner(node.items(), "@idx")),
        schema::Type::Map => Type::map(Type::String, inner(node.additional_properties(), "@elem")),
        schema::Type::Object => {
            let own = node.struct_name();
            if !own.is_empty() && enclosing.contains(&own) {
                return Type::Dyn;
            }
            enclosing.push(own);
            let mut fields = Vec::new();
            for (field, node) in node.properties() {
                let Some(field) = escape(field) else { continue };
                fields.push((
                    field.to_string(),
                    built_in(node, &format!("{name}.{field}"), enclosing),
                ));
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

/// The recursion is as deep as the schema, which is limited like every stored object.
fn custom(schema: &Value, name: &str, is_root: bool) -> Type {
    let inner = |schema: &Value, suffix: &str| custom(schema, &format!("{name}.{suffix}"), false);
    match (schema.text("type"), schema.text("format")) {
        ("array", _) => Type::list(inner(&schema["items"], "@idx")),
        ("object", _) if schema["additionalProperties"].is_object() => {
            Type::map(Type::String, inner(&schema["additionalProperties"], "@elem"))
        }
        ("object", _) => {
            let mut fields = Vec::new();
            if is_root || schema.flag("x-kubernetes-embedded-resource") {
                fields = resource_fields(name);
            }
            let implicit = fields.len();
            for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
                let field =
                    escape(field).filter(|field| fields[..implicit].iter().all(|(known, _)| known != field));
                fields.extend(field.map(|field| (field.to_string(), inner(schema, &field))));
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

/// The fields that every resource has.
fn resource_fields(name: &str) -> Vec<(String, Type)> {
    let any_kind = registry::by_kind("v1", "ConfigMap").and_then(SchemaNode::root);
    let metadata = any_kind.and_then(|root| root.property("metadata"));
    let metadata = metadata.map_or(Type::Dyn, |node| {
        built_in(node, &format!("{name}.metadata"), &mut Vec::new())
    });
    vec![
        ("apiVersion".to_string(), Type::String),
        ("kind".to_string(), Type::String),
        ("metadata".to_string(), metadata),
    ]
}
