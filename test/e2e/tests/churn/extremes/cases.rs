//! Derives objects with one extreme or omitted field from the OpenAPI schemas.

use std::path::Path;

use serde_json::{Map, Value, json};
use svcnet_api::Fields as _;
use svcnet_api::kind::Kind;

/// Items of a long list or map.
const LONG_LENGTH: usize = 1000;
/// Each container is a process, which is work that the object legitimately asks for.
const CONTAINERS_MAX: usize = 10;
/// The deepest object that the API server stores. A list or a watch adds its own levels.
const DEPTH_MAX: usize = 100;
/// An unused address in the lab's own network.
const ADDRESS: &str = "172.30.0.99";
/// The field name that selects the first item of a list.
const ITEM: &str = "0";

pub(super) struct Schemas(Map<String, Value>);

/// One change to a valid object.
pub(super) struct Case<'a> {
    pub(super) base: &'a Value,
    root: &'a Value,
    /// The fields down to the changed one.
    path: Vec<Field<'a>>,
    change: Change,
}

#[derive(Clone, Copy)]
struct Field<'a> {
    name: &'a str,
    schema: &'a Value,
}

enum Change {
    Set(Value),
    /// A list or map with many distinct items.
    Lengthen,
    /// Objects within objects, down to [`DEPTH_MAX`].
    Nest,
}

impl Schemas {
    pub(super) fn load() -> Self {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../pkg/base/api/openapi");
        let files = std::fs::read_dir(folder)
            .unwrap()
            .map(|file| file.unwrap().path());
        let mut definitions = Map::new();
        for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "json")) {
            definitions.append(&mut serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap());
        }

        // References hide the names, which distinguish these types from other strings and objects.
        for (name, definition) in &mut definitions {
            definition["title"] = json!(name.rsplit('.').next());
        }
        Self(definitions)
    }

    /// All cases for a valid object.
    pub(super) fn cases<'a>(&'a self, kind: &Kind, base: &'a Value) -> Vec<Case<'a>> {
        let identity = json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
        let root = self
            .0
            .values()
            .find(|schema| schema.list("x-kubernetes-group-version-kind").contains(&identity))
            .unwrap();

        let mut cases = Vec::new();
        let mut pending: Vec<Vec<Field<'a>>> = vec![Vec::new()];
        while let Some(path) = pending.pop() {
            let schema = path.last().map_or(root, |field| field.schema);
            for child in self.children(schema) {
                // The schema of a CustomResourceDefinition is recursive.
                let is_recursive = path
                    .iter()
                    .any(|ancestor| std::ptr::eq(ancestor.schema, child.schema));
                if !is_recursive {
                    pending.push([&path[..], &[child]].concat());
                }
            }

            for change in self.changes(base, &path) {
                let path = path.clone();
                cases.push(Case {
                    base,
                    root,
                    path,
                    change,
                });
            }
        }

        cases
    }

    fn resolve<'a>(&'a self, schema: &'a Value) -> &'a Value {
        let reference = schema.list("allOf").first().unwrap_or(schema)["$ref"].as_str();
        reference.map_or(schema, |reference| &self.0[reference.rsplit('/').next().unwrap()])
    }

    fn children<'a>(&'a self, schema: &'a Value) -> Vec<Field<'a>> {
        let mut children: Vec<(&str, &Value)> = Vec::new();
        if let Some(fields) = schema["properties"].as_object() {
            children.extend(fields.iter().map(|(name, schema)| (name.as_str(), schema)));
        }
        if let Some(items) = schema.get("items") {
            children.push((ITEM, items));
        }
        let values = &schema["additionalProperties"];
        if values.is_object() {
            children.extend(["cpu", "memory", "storage"].map(|key| (key, values)));
        }

        children
            .into_iter()
            .map(|(name, schema)| Field {
                name,
                schema: self.resolve(schema),
            })
            .collect()
    }

    fn changes(&self, base: &Value, path: &[Field<'_>]) -> Vec<Change> {
        let Some(&Field { name, schema }) = path.last() else {
            return Vec::new();
        };

        let mut values = extremes(field_name(path), schema);
        let mut changes = Vec::new();
        match schema.text("type") {
            "array" => {
                values.push(json!([]));
                changes.push(Change::Lengthen);
            }
            "object" if schema["additionalProperties"].is_object() => changes.push(Change::Lengthen),
            // Try the object without its optional fields, and without any field.
            "object" if schema.has("properties") => {
                values.extend([self.sample(name, schema, false), json!({})])
            }
            "object" => {
                values.extend([json!("text"), json!({"spec": 1})]);
                changes.push(Change::Nest);
            }
            _ => {}
        }

        // The API server treats null as omitted. Required fields are omitted too, since it does not enforce
        // all of them.
        let pointer: String = path.iter().map(|field| format!("/{}", field.name)).collect();
        if base.pointer(&pointer).is_some() || path[0].name == "status" {
            values.push(Value::Null);
        }

        values.dedup();
        changes.extend(values.into_iter().map(Change::Set));
        changes
    }

    /// A plausible value. Objects have their required fields, and with `is_full` also all other scalar ones.
    fn sample(&self, name: &str, schema: &Value, is_full: bool) -> Value {
        match (schema.text("type"), schema.text("format")) {
            ("object", _) => {
                let required = schema.list("required");

                let mut fields = self.children(schema);
                fields.retain(|field| {
                    // Validation requires the image of a container, but the schema does not.
                    let is_image = field.name == "image" && schema.text("title").ends_with("Container");
                    let is_scalar_property = schema.has("properties") && is_scalar(field.schema);
                    is_image || required.contains(&json!(field.name)) || (is_full && is_scalar_property)
                });
                let sampled = fields
                    .into_iter()
                    .map(|field| (field.name, self.sample(field.name, field.schema, is_full)));
                sampled.collect()
            }
            ("array", _) => json!([self.sample(name, self.resolve(&schema["items"]), is_full)]),
            ("boolean", _) => json!(true),
            (_, "date-time") => json!("2026-01-01T00:00:00.000000Z"),
            (_, "byte") => json!("YQ=="),
            ("string", _) => json!(match name {
                "ip" | "address" | "nameservers" | "externalIPs" => ADDRESS,
                "ipMode" => "VIP",
                "operator" => "Exists",
                "protocol" => "TCP",
                "status" => "True",
                _ => "a",
            }),
            _ => json!(1),
        }
    }

    /// The changed object.
    pub(super) fn object(&self, case: &Case<'_>) -> Value {
        let mut object = case.base.clone();
        let mut value = &mut object;
        let mut schema = case.root;

        for (depth, field) in case.path.iter().enumerate() {
            value = match value {
                Value::Array(items) => {
                    items.resize(items.len().max(1), Value::Null);
                    &mut items[0]
                }
                fields => &mut fields[field.name],
            };
            schema = field.schema;

            if value.is_null() {
                *value = self.sample(
                    field_name(&case.path[..=depth]),
                    schema,
                    case.is_in_status() && depth > 0,
                );
            }
        }

        *value = match &case.change {
            Change::Set(extreme) => extreme.clone(),
            Change::Nest => {
                (case.path.len() + 1..DEPTH_MAX).fold(json!({}), |inner, _| json!({"f:a": inner}))
            }
            Change::Lengthen => self.lengthen(field_name(&case.path), schema, value),
        };
        object
    }

    fn lengthen(&self, name: &str, schema: &Value, value: &Value) -> Value {
        let length = if name.ends_with("ontainers") {
            CONTAINERS_MAX
        } else {
            LONG_LENGTH
        };
        let item_schema = self.children(schema)[0].schema;
        let sample = self.sample(name, item_schema, false);

        match value.clone() {
            Value::Object(mut entries) => {
                entries.extend((0..length).map(|index| (format!("a{index}"), sample.clone())));
                entries.into()
            }
            list => {
                let first = list.get(0).unwrap_or(&sample);
                (0..length).map(|index| distinct_copy(first, index)).collect()
            }
        }
    }
}

impl Case<'_> {
    pub(super) fn is_in_status(&self) -> bool {
        self.path[0].name == "status"
    }

    /// Returns a name such as `StatefulSet spec.replicas=2147483647`.
    pub(super) fn name(&self) -> String {
        let path: Vec<&str> = self.path.iter().map(|field| field.name).collect();
        let change = match &self.change {
            Change::Set(value) => value.to_string(),
            Change::Lengthen => "long".to_string(),
            Change::Nest => "nested".to_string(),
        };
        format!("{} {}={change}", self.base.text("kind"), path.join("."))
    }
}

/// The innermost field of a path: items of a list use the name of the list.
fn field_name<'a>(path: &[Field<'a>]) -> &'a str {
    path.iter()
        .map(|field| field.name)
        .rfind(|name| *name != ITEM)
        .unwrap()
}

/// The extreme values of a number, a time or a range. The schemas describe ranges as strings, so they are
/// recognized by name.
fn extremes(name: &str, schema: &Value) -> Vec<Value> {
    let name = name.to_lowercase();
    let is_network =
        name.contains("cidr") || ["addresses", "except", "loadbalancersourceranges"].contains(&name.as_str());
    let values = match (schema.text("type"), schema.text("format")) {
        _ if schema["title"] == "Quantity" => json!(["0", "-1", "1n", "9223372036854775807", "1e1000"]),
        _ if schema.flag("x-kubernetes-int-or-string") || schema["title"] == "IntOrString" => {
            json!([0, 65535, i32::MAX, "100%", format!("{}%", i64::MAX)])
        }
        ("integer", _) if name.ends_with("port") => json!([0, -1, 65535, i32::MAX]),
        ("integer", "int32") => json!([0, i32::MIN, i32::MAX - 1, i32::MAX]),
        ("integer", _) => json!([0, i64::MIN, i32::MAX, i64::MAX]),
        ("number", _) => json!([0, f64::MIN, f64::MAX]),
        (_, "date-time") => json!([
            "0001-01-01T00:00:01.000000Z",
            "9999-12-30T22:00:00.000000Z",
            "9999-12-31T23:59:59.000000Z"
        ]),
        ("string", _) if name.ends_with("indexes") => json!(["0-2147483646", "1-2147483645", "2147483647-0"]),
        ("string", _) if is_network => json!([
            "0.0.0.0/0",
            "::/0",
            "240.0.0.0/4",
            "fd00::/8",
            "0.0.0.0-255.255.255.255"
        ]),
        ("string", _) if name == "schedule" => json!([
            "@every 1ns",
            "@every 2562047h",
            "0 0 30 2 *",
            "*/2147483647 * * * *"
        ]),
        ("string", _) if name.ends_with("request") || name.ends_with("timeout") => {
            json!(["0s", "99999h99999m99999s99999ms"])
        }
        _ => json!([]),
    };
    serde_json::from_value(values).unwrap()
}

/// A copy of a list's item that does not conflict with the others. The first one is unchanged.
fn distinct_copy(item: &Value, index: usize) -> Value {
    const KEYS: [&str; 11] = [
        "addresses",
        "containerPort",
        "host",
        "ip",
        "key",
        "mountPath",
        "name",
        "path",
        "port",
        "topologyKey",
        "type",
    ];
    match item {
        _ if index == 0 => item.clone(),
        Value::String(text) if text == ADDRESS => {
            json!(format!("10.244.{}.{}", 200 + index / 250, 1 + index % 250))
        }
        Value::String(text) => json!(format!("{text}{index}")),
        Value::Number(number) => json!(number.as_u64().unwrap() + index as u64),
        Value::Array(items) => items.iter().map(|item| distinct_copy(item, index)).collect(),
        Value::Object(fields) => {
            let mut copy = fields.clone();
            for (name, value) in &mut copy {
                if KEYS.contains(&name.as_str()) {
                    *value = distinct_copy(value, index);
                }
            }
            Value::Object(copy)
        }
        _ => item.clone(),
    }
}

fn is_scalar(schema: &Value) -> bool {
    !["object", "array"].contains(&schema.text("type"))
}
