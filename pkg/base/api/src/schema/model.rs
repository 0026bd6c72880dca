//! The schemas without descriptions, as a graph for walks over objects. Built from all group versions when
//! the first object is checked.

use std::collections::{BTreeMap, HashMap};
use std::sync::OnceLock;

use serde::Deserialize;
pub use svcnet_schema::Type;

use super::SOURCES;
use crate::kind::Kind;

/// The definition of a schema in a CustomResourceDefinition, and the start of the names of its unions.
const SCHEMA_PROPS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";

/// The schema of a value within an object.
#[derive(Clone, Copy)]
pub struct SchemaNode {
    model: &'static Model,
    slot: &'static SchemaUse,
}

/// A use of a schema, with the properties that belong to the use rather than the type.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
struct SchemaUse {
    node: usize,
    merge_key: Option<Box<str>>,
    patch_strategy: Option<Box<str>>,
    list_type: Option<Box<str>>,
    list_map_keys: Vec<String>,
    atomic_map: bool,
    is_required: bool,
}

#[derive(Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    type_: Type,
    /// The Go struct, as in `ServicePort`. Empty for other types.
    name: Box<str>,
    package: Box<str>,
    /// Sorted by name.
    properties: Box<[(Box<str>, SchemaUse)]>,
    /// The [`fingerprint`] of each property's name. Scanning these is faster than a search among the names.
    fingerprints: Box<[u16]>,
    /// The items of a list, the values of a map, or the schema that a union may hold.
    inner: Option<SchemaUse>,
    /// `x-kubernetes-map-type` of a definition, which applies to all its uses.
    atomic_map: bool,
}

/// The schema of a kind in one group version.
struct Root {
    group: String,
    version: String,
    slot: SchemaUse,
}

struct Model {
    nodes: Vec<Node>,
    /// The groups and versions of each `kind`.
    kinds: HashMap<String, Vec<Root>>,
}

impl SchemaNode {
    pub fn root(kind: &Kind) -> Option<Self> {
        let model = model();
        let root = model
            .kinds
            .get(kind.kind)?
            .iter()
            .find(|root| root.group == kind.group && root.version == kind.version)?;
        Some(Self {
            model,
            slot: &root.slot,
        })
    }

    pub fn property(self, name: &str) -> Option<Self> {
        let node = self.node()?;
        let expected = fingerprint(name);
        let (_, (_, slot)) = node
            .fingerprints
            .iter()
            .zip(&node.properties)
            .find(|(fingerprint, (candidate, _))| **fingerprint == expected && **candidate == *name)?;
        Some(Self { slot, ..self })
    }

    /// The fields of an object, by name.
    pub fn properties(self) -> impl Iterator<Item = (&'static str, Self)> {
        self.node()
            .into_iter()
            .flat_map(|node| &node.properties)
            .map(move |(name, slot)| (&**name, Self { slot, ..self }))
    }

    /// The names of the required fields.
    pub(super) fn required(self) -> impl Iterator<Item = &'static str> {
        self.node()
            .into_iter()
            .flat_map(|node| &node.properties)
            .filter(|(_, slot)| slot.is_required)
            .map(|(name, _)| &**name)
    }

    /// The items of a list.
    pub fn items(self) -> Option<Self> {
        self.inner(Type::List)
    }

    /// The values of a map.
    pub fn additional_properties(self) -> Option<Self> {
        self.inner(Type::Map)
    }

    /// The schema that a union such as `JSONSchemaPropsOrBool` may hold.
    pub(super) fn union_member(self) -> Option<Self> {
        self.inner(Type::Any)
    }

    fn inner(self, type_: Type) -> Option<Self> {
        let node = self.node().filter(|node| node.type_ == type_)?;
        let slot = node.inner.as_ref()?;
        Some(Self { slot, ..self })
    }

    /// The field with this name, or a map's value.
    pub fn child(self, key: &str) -> Option<Self> {
        self.property(key).or_else(|| self.additional_properties())
    }

    pub fn type_(self) -> Type {
        self.node().map_or(Type::Any, |n| n.type_)
    }

    pub fn int_or_string(self) -> bool {
        self.type_() == Type::IntOrString
    }

    /// `x-kubernetes-patch-merge-key`: the field that identifies the items of a list in a strategic merge
    /// patch.
    pub fn merge_key(self) -> Option<&'static str> {
        self.slot.merge_key.as_deref()
    }

    /// `x-kubernetes-patch-strategy`: `merge`, `replace` or `retainKeys`. Lists without one are replaced.
    pub fn patch_strategies(self) -> impl Iterator<Item = &'static str> {
        self.slot
            .patch_strategy
            .as_deref()
            .into_iter()
            .flat_map(|s| s.split(','))
    }

    /// Whether a strategic merge patch merges this list item by item.
    pub fn merges(self) -> bool {
        self.patch_strategies().any(|s| s == "merge")
    }

    /// `x-kubernetes-list-type`: `atomic`, `set` or `map`.
    pub fn list_type(self) -> Option<&'static str> {
        self.slot.list_type.as_deref()
    }

    /// `x-kubernetes-list-map-keys`: the fields that together identify the items of a list.
    pub fn list_map_keys(self) -> &'static [String] {
        &self.slot.list_map_keys
    }

    /// `x-kubernetes-map-type: atomic`: server-side apply replaces the whole map, as for selectors.
    pub fn atomic_map(self) -> bool {
        self.slot.atomic_map || self.node().is_some_and(|node| node.atomic_map)
    }

    /// The Go struct, as in `ServicePort`. Empty for other types.
    pub fn struct_name(self) -> &'static str {
        self.node().map_or("", |n| &n.name)
    }

    /// The type in Go's messages: `v1.ServiceSpec`, `[]v1.ServicePort`, `map[string]string`, `int32`.
    pub(super) fn go_type(self) -> String {
        match self.type_() {
            Type::Object | Type::Any => self
                .node()
                .map_or_else(String::new, |n| format!("{}.{}", n.package, n.name)),
            Type::Map => format!("map[string]{}", self.element_go_type()),
            Type::List => format!("[]{}", self.element_go_type()),
            Type::String | Type::Time | Type::Quantity => "string".to_string(),
            Type::Bytes => "[]uint8".to_string(),
            Type::Int32 | Type::IntOrString => "int32".to_string(),
            Type::Int64 => "int64".to_string(),
            Type::Number => "float64".to_string(),
            Type::Boolean => "bool".to_string(),
        }
    }

    fn element_go_type(self) -> String {
        self.items()
            .or_else(|| self.additional_properties())
            .map_or_else(String::new, Self::go_type)
    }

    fn node(self) -> Option<&'static Node> {
        self.model.nodes.get(self.slot.node)
    }
}

/// The length and the first byte of a name, which distinguish most fields of a struct.
fn fingerprint(name: &str) -> u16 {
    let length = u8::try_from(name.len()).unwrap_or(u8::MAX);
    let first = name.bytes().next().unwrap_or_default();
    u16::from_le_bytes([length, first])
}

fn model() -> &'static Model {
    static MODEL: OnceLock<Model> = OnceLock::new();
    MODEL.get_or_init(|| {
        let mut builder = Builder::default();
        // Process one source at a time, so that each reuses the memory of the previous one.
        for source in &SOURCES {
            for (name, raw) in parse(&source.inflate()) {
                builder.define(&name, raw);
            }
        }
        builder.finish()
    })
}

#[expect(clippy::expect_used, reason = "the input is part of the binary")]
fn parse(definitions: &[u8]) -> BTreeMap<String, RawSchema> {
    serde_json::from_slice(definitions).expect("invariant: own schemas parse")
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RawSchema {
    #[serde(rename = "$ref")]
    reference: Option<String>,
    #[serde(rename = "allOf")]
    all_of: Vec<RawSchema>,
    #[serde(rename = "oneOf")]
    one_of: Vec<RawSchema>,
    #[serde(rename = "type")]
    type_: Option<String>,
    format: Option<String>,
    properties: BTreeMap<String, RawSchema>,
    required: Vec<String>,
    items: Option<Box<RawSchema>>,
    #[serde(rename = "additionalProperties")]
    additional: Option<Box<RawSchema>>,
    #[serde(rename = "x-kubernetes-patch-merge-key")]
    merge_key: Option<Box<str>>,
    #[serde(rename = "x-kubernetes-patch-strategy")]
    patch_strategy: Option<Box<str>>,
    #[serde(rename = "x-kubernetes-list-type")]
    list_type: Option<Box<str>>,
    #[serde(rename = "x-kubernetes-list-map-keys")]
    list_map_keys: Vec<String>,
    #[serde(rename = "x-kubernetes-map-type")]
    map_type: Option<String>,
    #[serde(rename = "x-kubernetes-group-version-kind")]
    kinds: Vec<RawKind>,
}

#[derive(Deserialize)]
struct RawKind {
    group: String,
    version: String,
    kind: String,
}

#[derive(Default)]
struct Builder {
    /// A slot holds a placeholder until its node is defined, or until `finish` for inline nodes.
    nodes: Vec<Node>,
    /// The index of each named definition, including forward references.
    named: HashMap<String, usize>,
    /// The index of each anonymous node. Equal nodes are stored once, because most are plain strings.
    inline: HashMap<Node, usize>,
    kinds: HashMap<String, Vec<Root>>,
}

impl Builder {
    fn define(&mut self, name: &str, raw: RawSchema) {
        let index = self.index_of(name);
        for gvk in &raw.kinds {
            let roots = self.kinds.entry(gvk.kind.clone()).or_default();
            roots.retain(|root| root.group != gvk.group || root.version != gvk.version);
            roots.reserve_exact(1);
            roots.push(Root {
                group: gvk.group.clone(),
                version: gvk.version.clone(),
                slot: SchemaUse {
                    node: index,
                    ..SchemaUse::default()
                },
            });
        }

        let mut parts = name.rsplit('.').map(Box::from);
        self.nodes[index] = Node {
            name: parts.next().unwrap_or_default(),
            package: parts.next().unwrap_or_default(),
            atomic_map: raw.map_type.as_deref() == Some("atomic"),
            ..self.node(raw)
        };

        // The documents describe neither the members of a union nor that a struct has no fields.
        let is_union = name
            .strip_prefix(SCHEMA_PROPS)
            .is_some_and(|rest| rest.starts_with("Or"));
        if is_union {
            let node = self.index_of(SCHEMA_PROPS);
            self.nodes[index].inner = Some(SchemaUse {
                node,
                ..SchemaUse::default()
            });
        } else if name.ends_with(".CustomResourceSubresourceStatus") {
            self.nodes[index].type_ = Type::Object;
        }
    }

    fn finish(mut self) -> Model {
        for (node, index) in self.inline {
            self.nodes[index] = node;
        }
        self.nodes.shrink_to_fit();
        Model {
            nodes: self.nodes,
            kinds: self.kinds,
        }
    }

    fn index_of(&mut self, name: &str) -> usize {
        *self
            .named
            .entry(name.to_string())
            .or_insert_with(|| reserve(&mut self.nodes))
    }

    fn node(&mut self, raw: RawSchema) -> Node {
        let type_ = raw.type_();
        let fingerprints = raw.properties.keys().map(|name| fingerprint(name)).collect();
        let properties = raw
            .properties
            .into_iter()
            .map(|(name, field)| {
                let slot = SchemaUse {
                    is_required: raw.required.contains(&name),
                    ..self.slot(field)
                };
                (name.into(), slot)
            })
            .collect();

        let inner = raw.items.or(raw.additional).map(|raw| self.slot(*raw));
        Node {
            type_,
            properties,
            fingerprints,
            inner,
            ..Node::default()
        }
    }

    fn slot(&mut self, mut raw: RawSchema) -> SchemaUse {
        let reference = raw
            .reference
            .take()
            .or_else(|| raw.all_of.first_mut().and_then(|r| r.reference.take()));
        let mut slot = SchemaUse {
            node: 0,
            merge_key: raw.merge_key.take(),
            patch_strategy: raw.patch_strategy.take(),
            list_type: raw.list_type.take(),
            list_map_keys: std::mem::take(&mut raw.list_map_keys),
            atomic_map: raw.map_type.as_deref() == Some("atomic"),
            is_required: false,
        };

        slot.node = match reference.as_deref().and_then(|r| r.rsplit('/').next()) {
            Some(name) => self.index_of(name),
            None => {
                let node = self.node(raw);
                *self
                    .inline
                    .entry(node)
                    .or_insert_with(|| reserve(&mut self.nodes))
            }
        };
        slot
    }
}

/// The index of a new, empty node.
fn reserve(nodes: &mut Vec<Node>) -> usize {
    nodes.push(Node::default());
    nodes.len() - 1
}

impl RawSchema {
    fn type_(&self) -> Type {
        match (self.type_.as_deref(), self.format.as_deref()) {
            (_, Some("int-or-string")) => Type::IntOrString,
            (Some("string"), Some("byte")) => Type::Bytes,
            (Some("string"), Some("date-time")) => Type::Time,
            (Some("string"), _) => Type::String,
            (Some("integer"), Some("int32")) => Type::Int32,
            (Some("integer"), _) => Type::Int64,
            (Some("number"), _) => Type::Number,
            (Some("boolean"), _) => Type::Boolean,
            (Some("array"), _) => Type::List,
            (Some("object"), _) if self.additional.is_some() => Type::Map,
            (Some("object"), _) if !self.properties.is_empty() => Type::Object,
            (None, _) if !self.one_of.is_empty() => Type::Quantity,
            _ => Type::Any,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::by_kind;

    fn schema_at(kind: &str, path: &str) -> SchemaNode {
        let root = SchemaNode::root(by_kind("v1", kind).unwrap()).unwrap();
        path.split('.')
            .filter(|p| !p.is_empty())
            .fold(root, |node, step| {
                let next = if step == "[]" {
                    node.items()
                } else {
                    node.child(step)
                };
                next.unwrap_or_else(|| panic!("{step} of {path}"))
            })
    }

    #[test]
    fn lists_have_merge_properties() {
        let ports = schema_at("Service", "spec.ports");
        assert_eq!(ports.merge_key(), Some("port"));
        assert!(ports.merges());
        assert_eq!(ports.list_map_keys(), ["port", "protocol"]);
        assert_eq!(ports.type_(), Type::List);
        assert_eq!(ports.list_type(), Some("map"));

        let volumes: Vec<&str> = schema_at("Pod", "spec.volumes").patch_strategies().collect();
        assert_eq!(volumes, ["merge", "retainKeys"]);
        assert_eq!(schema_at("Pod", "spec.containers").merge_key(), Some("name"));
        assert!(!schema_at("Service", "spec.loadBalancerSourceRanges").merges());
        assert!(schema_at("Service", "spec.selector").atomic_map());
        assert!(schema_at("Pod", "metadata.finalizers").merges());
    }

    #[test]
    fn types_are_recognised() {
        for (kind, path, type_, go) in [
            ("Service", "spec.ports.[].targetPort", Type::IntOrString, "int32"),
            ("Service", "spec.ports.[].port", Type::Int32, "int32"),
            ("Service", "spec.ports", Type::List, "[]v1.ServicePort"),
            ("Service", "metadata.labels.any/key", Type::String, "string"),
            ("Service", "metadata.labels", Type::Map, "map[string]string"),
            ("Service", "metadata.creationTimestamp", Type::Time, "string"),
            ("Service", "spec", Type::Object, "v1.ServiceSpec"),
            (
                "Service",
                "metadata.managedFields.[].fieldsV1",
                Type::Any,
                "v1.FieldsV1",
            ),
            ("Secret", "data.x", Type::Bytes, "[]uint8"),
            ("Node", "status.capacity.cpu", Type::Quantity, "string"),
            ("Pod", "spec.hostNetwork", Type::Boolean, "bool"),
            ("Pod", "metadata.generation", Type::Int64, "int64"),
        ] {
            let node = schema_at(kind, path);
            assert_eq!(node.type_(), type_, "{path}");
            assert_eq!(node.go_type(), go, "{path}");
        }
    }

    #[test]
    fn every_property_is_found_by_its_name() {
        let model = model();
        for node in &model.nodes {
            assert_eq!(node.fingerprints.len(), node.properties.len());

            for ((name, _), candidate) in node.properties.iter().zip(&node.fingerprints) {
                assert_eq!(fingerprint(name), *candidate, "{name}");
            }
        }

        let spec = schema_at("Pod", "spec");
        for (name, child) in spec.properties() {
            assert!(
                std::ptr::eq(spec.property(name).unwrap().slot, child.slot),
                "{name}"
            );
        }

        assert_eq!(fingerprint("hostXYZ"), fingerprint("hostPID"));
        assert!(spec.property("hostXYZ").is_none());
        assert!(spec.property("").is_none());
    }
}
