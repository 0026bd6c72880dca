//! A request as webhooks and expressions see it.

use serde_json::{Value, json};
use svcnet_api::{Fields as _, Kind};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

/// The attributes of a request that rules are matched against.
#[derive(Debug, Clone)]
pub struct Attributes<'a> {
    pub operation: Operation,
    /// The resource in the request's URL.
    pub resource: &'static Kind,
    /// All versions that serve the same objects and the subresource.
    pub equivalents: Vec<&'static Kind>,
    pub subresource: &'a str,
    /// For a Namespace, its own name.
    pub namespace: &'a str,
    /// `None` while the name is unknown. Rules then match regardless of their `resourceNames`.
    pub name: Option<&'a str>,
}

#[derive(Debug, Clone)]
pub struct Request<'a> {
    pub attributes: Attributes<'a>,
    /// A `UserInfo`.
    pub user: Value,
    /// `CreateOptions`, `UpdateOptions` or `DeleteOptions`. Null for the defaults.
    pub options: &'a Value,
    pub dry_run: bool,
}

/// The objects of a request. For some subresources, they are of another kind than the resource, such as
/// Scale.
#[derive(Debug, Clone, Copy)]
pub struct Objects<'a> {
    /// The version of the resource that a rule has matched.
    pub version: &'static Kind,
    pub new: Option<&'a Value>,
    pub old: Option<&'a Value>,
}

impl Operation {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

impl Attributes<'_> {
    pub fn is_for_namespace(&self) -> bool {
        self.resource.group.is_empty() && self.resource.plural == "namespaces"
    }
}

impl Request<'_> {
    /// An `AdmissionRequest` without its uid and objects.
    pub(crate) fn to_json(&self, objects: Objects<'_>) -> Value {
        let attributes = &self.attributes;
        let object = objects.new.or(objects.old);

        let mut request = json!({
            "uid": "",
            "kind": group_version_kind(objects.version, object),
            "resource": group_version_resource(objects.version),
            "requestKind": group_version_kind(attributes.resource, object),
            "requestResource": group_version_resource(attributes.resource),
            "operation": attributes.operation.as_str(),
            "userInfo": self.user,
            "object": null,
            "oldObject": null,
            "dryRun": self.dry_run,
            "options": self.typed_options(),
        });

        for (field, text) in [
            ("subResource", attributes.subresource),
            ("requestSubResource", attributes.subresource),
            ("name", attributes.name.unwrap_or_default()),
            ("namespace", attributes.namespace),
        ] {
            if !text.is_empty() {
                request[field] = text.into();
            }
        }

        request
    }

    /// A patch or an apply has the options of the creation or update that it results in.
    fn typed_options(&self) -> Value {
        let kind = match self.attributes.operation {
            Operation::Create => "CreateOptions",
            Operation::Update => "UpdateOptions",
            Operation::Delete => "DeleteOptions",
            Operation::Connect => return Value::Null,
        };

        let mut options = Value::Object(self.options.as_object().cloned().unwrap_or_default());
        options["apiVersion"] = "meta.k8s.io/v1".into();
        options["kind"] = kind.into();
        if self.dry_run {
            options["dryRun"] = json!(["All"]);
        }

        options
    }
}

fn group_version_resource(kind: &Kind) -> Value {
    json!({"group": kind.group, "version": kind.version, "resource": kind.plural})
}

/// The object's own kind takes precedence, because that of a subresource may differ from the resource's.
fn group_version_kind(kind: &Kind, object: Option<&Value>) -> Value {
    if let Some(object) = object
        && !object.text("kind").is_empty()
        && object["kind"] != kind.kind
    {
        let api_version = object.text("apiVersion");
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        return json!({"group": group, "version": version, "kind": object["kind"]});
    }

    json!({"group": kind.group, "version": kind.version, "kind": kind.kind})
}
