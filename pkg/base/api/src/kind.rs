//! The properties of a kind. The API server implements no verb for a particular kind: everything that differs
//! between kinds is a field of [`Kind`].

use std::time::Duration;

use serde_json::Value;
pub use svcnet_model::names::NameRule;

use crate::field::FieldError;
use crate::types::Usage;
use crate::wellknown::GROUP_GATEWAY;

/// A column of `kubectl get` (metav1.TableColumnDefinition).
#[derive(Debug, Clone, Copy)]
pub struct Column {
    /// The heading, as in `Cluster-IP`. kubectl prints it in capitals.
    pub name: &'static str,
    /// `string`, `integer`, `date` or `boolean`.
    pub type_: &'static str,
    /// `name` for the first column, else empty.
    pub format: &'static str,
    pub description: &'static str,
    /// 0 is always shown, 1 only with `-o wide`.
    pub priority: u8,
    /// The cell of an object. `now` is in seconds since the epoch.
    pub cell: fn(&Value, now: i64) -> Value,
}

#[derive(Debug)]
pub struct Kind {
    /// Empty for the core group.
    pub group: &'static str,
    pub version: &'static str,
    /// The storage version, if this entry is an older version.
    pub stored_version: Option<&'static str>,
    /// The conversion, for a view whose fields differ from those of the stored kind.
    pub conversion: Option<Conversion>,
    /// In CamelCase, as in `Service`.
    pub kind: &'static str,
    /// The name in URLs, as in `services`.
    pub plural: &'static str,
    pub singular: &'static str,
    pub short_names: &'static [&'static str],
    /// As in `kubectl get all`.
    pub categories: &'static [&'static str],
    pub namespaced: bool,
    pub name_rule: NameRule,
    /// Whether the kind has a `status` subresource. If so, regular writes do not change the status.
    pub status: bool,
    /// The metadata fields that a status update does not change.
    pub status_keeps: &'static [&'static str],
    /// Fields for field selectors, besides `metadata.name` and `metadata.namespace`.
    pub selectable_fields: &'static [&'static str],
    /// The columns of `kubectl get`.
    pub columns: &'static [Column],
    /// Fills in missing fields before validation. `old` is the stored object on update.
    pub default: fn(new: &mut Value, old: Option<&Value>),
    /// The part of `default` that precedes the update of `metadata.managedFields`, unless all of it does.
    /// What kube-apiserver's strategy keeps or drops in an update changes no owner.
    pub default_on_decode: Option<fn(new: &mut Value)>,
    /// Validates everything but the metadata.
    pub(crate) validate: fn(new: &Value, old: Option<&Value>) -> Vec<FieldError>,
    /// Fills in the fields that kube-apiserver defaults on read, which validation does not see.
    pub default_after_validation: fn(new: &mut Value),
    /// Whether `default` and `validate` compile a schema and evaluate its rules. The cost of that is
    /// unrelated to the size of the object.
    pub evaluates_schema: bool,

    /// Computes an object's ResourceQuota usage. `None` if only the object count applies.
    pub(crate) usage: Option<fn(&Value) -> Usage>,
    /// Whether objects are kept in memory only, as heartbeats are, and never written to disk.
    pub volatile: bool,
    /// Whether an object of a volatile kind may be lost on restart.
    pub lost_on_restart: fn(namespace: &str, name: &str) -> bool,
    /// Whether objects are encrypted on disk.
    pub encrypted: bool,
    /// The time to live of an object, from its last change.
    pub lifetime: Option<Duration>,
    /// If set, the kind has no objects and rejects writes with this reason. Clients may still list it.
    pub always_empty: Option<&'static str>,
    /// A warning for all clients that use the kind.
    pub deprecated: Option<&'static str>,
    /// Whether `spec.finalizers` delay the deletion. They change only through the `finalize` subresource, and
    /// determine `status.phase`.
    pub finalize: bool,
    /// Whether a new object keeps the status in the create request, so that an agent can register its Node
    /// with one request.
    pub status_on_create: bool,
    /// Whether deletion is graceful: an object bound to a node is deleted once the node confirms that it has
    /// stopped.
    pub graceful: bool,
    /// Whether schedulers assign objects to nodes through the `binding` subresource, and kubelets serve the
    /// container subresources (`exec`, `log`, …). To test for Pods, use [`Kind::is_pod`].
    pub binds: bool,
    /// Whether requests are forwarded to the object's pods, or to a node, through the subresource `proxy`.
    pub forwards: bool,
    /// Whether the `token` subresource issues tokens that authenticate as the object.
    pub issues_tokens: bool,
    /// Whether the subresource `scale` reads and writes the number of replicas.
    pub scales: bool,
    /// Whether an update of a missing object creates it.
    pub create_on_update: bool,
    /// Whether an update must specify the revision it is based on (`AllowUnconditionalUpdate` in
    /// kube-apiserver). This prevents a client from taking over a Lease whose holder has just changed.
    pub revision_required: bool,
    /// Whether `metadata.generation` counts changes.
    pub generation: bool,
    /// Whether `metadata.generation` counts changes of labels too: consumers of EndpointSlices rely on it.
    pub labels_count: bool,
    /// Names that cannot be deleted.
    pub undeletable: &'static [&'static str],
    /// Paths of fields that the server sets on creation. They have no owner in `metadata.managedFields`.
    pub filled_in: &'static [&'static [&'static str]],
    pub class: Option<ClassRule>,
    /// Whether `spec.addresses` must not overlap with other addresses of the cluster.
    pub exclusive_addresses: bool,
    /// Whether a deletion returns the object rather than a Status.
    pub returns_deleted: bool,
    /// The finalizer that keeps an object while it is in use. New objects get it.
    pub protection: Option<&'static str>,
    /// Set for a kind that a CustomResourceDefinition defines at run time.
    pub defined: Option<Defined>,
}

/// The properties that only the kinds of CustomResourceDefinitions have.
#[derive(Debug, Clone, Copy)]
pub struct Defined {
    /// As in `WidgetList`.
    pub list_kind: &'static str,
}

/// Converts the objects of a view.
#[derive(Debug, Clone, Copy)]
pub struct Conversion {
    pub to_stored: fn(Value) -> Value,
    pub to_served: fn(Value) -> Value,
}

/// Describes how objects refer to their class, and the kind of the classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClassRule {
    /// `apiVersion` and `kind` of the classes.
    pub class: (&'static str, &'static str),
    /// The annotation that marks the default class, with the value `true`.
    pub marked_by: &'static str,
    /// The field of `spec` that names the class.
    pub field: &'static str,
    /// The older alternative to `field`.
    pub annotation: &'static str,
}

impl Kind {
    /// `v1` or `discovery.k8s.io/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_string()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    pub fn is_pod(&self) -> bool {
        self.group.is_empty() && self.kind == "Pod"
    }

    /// Whether `metadata.generation` also counts changes of annotations. It does for a Deployment, whose
    /// annotations are copied to its ReplicaSets.
    pub fn generation_tracks_annotations(&self) -> bool {
        self.group == "apps" && self.kind == "Deployment"
    }

    /// Whether Kubernetes itself would serve the kind as a custom resource.
    pub fn is_custom(&self) -> bool {
        let is_foreign = self.group.contains('.') && !self.group.ends_with(".k8s.io");
        is_foreign || self.group == GROUP_GATEWAY || self.defined.is_some()
    }

    /// The kind of its lists, as in `PodList`.
    pub fn list_kind(&self) -> String {
        match self.defined {
            Some(defined) => defined.list_kind.to_string(),
            None => format!("{}List", self.kind),
        }
    }

    /// `services` or `endpointslices.discovery.k8s.io`, as in error messages.
    pub fn resource(&self) -> String {
        if self.group.is_empty() {
            self.plural.to_string()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }
}
