//! The messages of `messages.txt`.

use std::collections::HashMap;
use std::sync::OnceLock;

/// One field of a message.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    pub(super) type_: Type,
    pub(super) repeated: bool,
    pub(super) map: bool,
    /// A struct that Go embeds: in JSON its fields belong to the parent.
    pub(super) embedded: bool,
    /// Whether the JSON form omits an empty value.
    pub(super) omits_empty: bool,
}

/// The type of a field, or of a map's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    String,
    Bytes,
    Int32,
    Int64,
    Double,
    Bool,
    Time,
    MicroTime,
    IntOrString,
    Quantity,
    /// JSON as bytes (`FieldsV1`, `RawExtension`, and a schema's `JSON`).
    Json,
    /// `ExtraValue`: a list of strings.
    Strings,
    Message(&'static str),
}

type Table = HashMap<&'static str, Vec<Field>>;

/// The fields of a kind's message.
pub(super) fn root(api_version: &str, kind: &str) -> Option<&'static [Field]> {
    let name = match (api_version, kind) {
        (_, "DeleteOptions") => "meta.DeleteOptions".to_string(),
        ("v1", kind) => kind.to_string(),
        ("discovery.k8s.io/v1", kind) => format!("discovery.{kind}"),
        ("coordination.k8s.io/v1", kind) => format!("coordination.{kind}"),
        ("events.k8s.io/v1", kind) => format!("events.{kind}"),
        ("networking.k8s.io/v1", kind) => format!("networking.{kind}"),
        ("node.k8s.io/v1", kind) => format!("node.{kind}"),
        ("storage.k8s.io/v1", kind) => format!("storage.{kind}"),
        ("authentication.k8s.io/v1" | "authentication.k8s.io/v1beta1", kind) => {
            format!("authentication.{kind}")
        }
        ("apps/v1", kind) => format!("apps.{kind}"),
        ("batch/v1", kind) => format!("batch.{kind}"),
        ("policy/v1", kind) => format!("policy.{kind}"),
        ("autoscaling/v1", kind) => format!("scale.{kind}"),
        ("autoscaling/v2", kind) => format!("autoscaling.{kind}"),
        ("rbac.authorization.k8s.io/v1", kind) => format!("rbac.{kind}"),
        ("scheduling.k8s.io/v1", kind) => format!("scheduling.{kind}"),
        ("authorization.k8s.io/v1", kind) => format!("authorization.{kind}"),
        ("admissionregistration.k8s.io/v1", kind) => format!("admissionregistration.{kind}"),
        ("apiextensions.k8s.io/v1", kind) => format!("apiextensions.{kind}"),
        ("apiregistration.k8s.io/v1", kind) => format!("apiregistration.{kind}"),
        ("certificates.k8s.io/v1", kind) => format!("certificates.{kind}"),
        _ => return None,
    };
    table().get(name.as_str()).map(Vec::as_slice)
}

/// The fields of a message; none if it is unknown.
pub(super) fn message(name: &str) -> &'static [Field] {
    table().get(name).map_or(&[], Vec::as_slice)
}

fn table() -> &'static Table {
    static TABLE: OnceLock<Table> = OnceLock::new();
    TABLE.get_or_init(|| {
        include_str!("messages.txt")
            .lines()
            .filter_map(parse_line)
            .collect()
    })
}

fn parse_line(line: &'static str) -> Option<(&'static str, Vec<Field>)> {
    let mut words = line.split_whitespace();
    let name = words.next()?;
    let fields = words.filter_map(parse_field).collect();
    Some((name, fields))
}

fn parse_field(word: &'static str) -> Option<Field> {
    let mut parts = word.splitn(3, ':');
    let number = parts.next()?.parse().ok()?;
    let name = parts.next()?;
    let type_ = parts.next()?;

    let (embedded, type_) = strip(type_, "~");
    let (repeated, type_) = strip(type_, "[]");
    let (map, type_) = strip(type_, "map:");
    let omits_empty = type_ == "string" || type_.ends_with('?');
    let type_ = type_.trim_end_matches(['?', '!']);

    Some(Field {
        number,
        name,
        type_: Type::parse(type_),
        repeated,
        map,
        embedded,
        omits_empty,
    })
}

fn strip(text: &'static str, prefix: &str) -> (bool, &'static str) {
    text.strip_prefix(prefix)
        .map_or((false, text), |rest| (true, rest))
}

impl Type {
    fn parse(name: &'static str) -> Self {
        match name {
            "string" => Self::String,
            "bytes" => Self::Bytes,
            "int32" => Self::Int32,
            "int64" => Self::Int64,
            "double" => Self::Double,
            "bool" => Self::Bool,
            "Time" => Self::Time,
            "MicroTime" => Self::MicroTime,
            "IntOrString" => Self::IntOrString,
            "Quantity" => Self::Quantity,
            "FieldsV1" | "RawExtension" | "JSON" => Self::Json,
            "ExtraValue" => Self::Strings,
            name => Self::Message(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_named_message_exists() {
        assert!(table().len() > 100);

        for (name, fields) in table() {
            assert!(
                !fields.is_empty() || name.ends_with("SubresourceStatus"),
                "{name} has no fields"
            );

            for field in fields {
                if let Type::Message(inner) = field.type_ {
                    assert!(table().contains_key(inner), "{name}.{} names {inner}", field.name);
                }
            }
        }
    }
}
