//! References to other objects.

use serde_json::Value;

use crate::fields::Fields as _;
use crate::types::ObjectKey;
use crate::wellknown::GROUP_GATEWAY;

/// A reference, with the defaults of its field applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectRef<'a> {
    /// Empty for the core group.
    pub group: &'a str,
    pub kind: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

/// An entry of a route's `parentRefs`.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ParentRef<'a> {
    pub target: ObjectRef<'a>,
    /// The name of a listener; `None` for all.
    pub section: Option<&'a str>,
    pub port: Option<i64>,
    /// The reference as written, which the route's status must repeat.
    pub json: &'a Value,
}

/// A backend of a rule or of a mirror.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct BackendRef<'a> {
    pub target: ObjectRef<'a>,
    /// 0 if there is none.
    pub port: i32,
    pub weight: u32,
}

impl<'a> ObjectRef<'a> {
    /// `group`, `kind` and `namespace` are the defaults.
    pub(super) fn new(json: &'a Value, group: &'a str, kind: &'a str, namespace: &'a str) -> Self {
        Self {
            group: json["group"].as_str().unwrap_or(group),
            kind: match json.text("kind") {
                "" => kind,
                given => given,
            },
            namespace: json["namespace"].as_str().unwrap_or(namespace),
            name: json.text("name"),
        }
    }

    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }

    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace, self.name)
    }
}

impl<'a> ParentRef<'a> {
    pub(super) fn new(json: &'a Value, namespace: &'a str) -> Self {
        Self {
            target: ObjectRef::new(json, GROUP_GATEWAY, "Gateway", namespace),
            section: json["sectionName"].as_str(),
            port: json["port"].as_i64(),
            json,
        }
    }
}

impl<'a> BackendRef<'a> {
    /// `namespace` is the namespace of the route.
    pub fn new(json: &'a Value, namespace: &'a str) -> Self {
        let weight = json["weight"].as_u64().unwrap_or(1);
        Self {
            target: ObjectRef::new(json, "", "Service", namespace),
            port: i32::try_from(json.number("port")).unwrap_or_default(),
            weight: u32::try_from(weight).unwrap_or(u32::MAX),
        }
    }
}
