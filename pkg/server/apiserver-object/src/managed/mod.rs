//! Field ownership: `metadata.managedFields`, and server-side apply. Pure functions, after
//! k8s.io/apimachinery, pkg/util/managedfields, and sigs.k8s.io/structured-merge-diff.
//!
//! Each write has a manager: the `fieldManager` of the request, or the first word of its `User-Agent`. An
//! update gives the manager the fields that it adds and changes, and takes them from others. An apply gives
//! the manager the fields of the applied configuration, and fails if others' fields would change, unless it
//! is forced. The schema says what a field is: lists with keys are owned item by item, atomic ones as a
//! whole.
//!
//! As in structured-merge-diff, a `Set` is the content of `fieldsV1`, `walk` finds the fields of an object,
//! `merge` compares and merges objects, and `updater` decides. Owners are updated between defaulting and
//! admission: the writer owns defaults, and nobody owns allocated values or what kube-apiserver's strategies
//! fill in (`Kind::filled_in`). An object without owners, because an older version wrote it or because they
//! were reset, gets owners at its first apply.

mod children;
mod conflicts;
mod emptied;
mod last_applied;
mod merge;
mod mutation;
mod owners;
mod path;
mod scale;
mod set;
mod shape;
mod updater;
mod walk;

#[cfg(test)]
mod custom_kind_tests;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod version_tests;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::{Value, json};
use svcnet_api::schema::{self, SchemaNode};
use svcnet_api::{ApiError, Kind, Reason};
use svcnet_crd::schema::Schema;

use self::owners::{ManagedFieldsEntry, Manager, Operation, Owners};
use self::path::Path;
use self::set::Set;
use self::shape::Shape;
use self::updater::Updater;
use super::meta_text;
use crate::Subresource;

/// Maximum number of named update managers per object; older ones are merged into [`ANCIENT_CHANGES`]
/// (DefaultMaxUpdateManagers).
const UPDATERS_MAX: usize = 10;
const ANCIENT_CHANGES: &str = "ancient-changes";
/// Owner of the fields that an object had before its first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The manager whose applies also update the annotation of client-side apply.
const KUBECTL: &str = "kubectl";
/// The length at which an error stops listing fields, in bytes.
const MESSAGE_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Clone, Copy)]
pub struct Writer<'a> {
    pub(crate) kind: &'static Kind,
    /// The schema of a custom kind.
    pub(crate) schema: Option<&'a Schema>,
    pub(crate) versions: Option<&'a dyn Versions>,
    pub(crate) subresource: &'a Subresource,
    /// Empty if unknown.
    pub(crate) manager: &'a str,
    /// The time of the write, in the format of metadata.
    pub(crate) now: &'a str,
}

pub use self::mutation::mutate;
pub use self::scale::rescale;
pub use self::shape::Versions;
pub(crate) use self::walk::{go_text, go_type};

/// An empty object as kube-apiserver's decoder creates it, with the fields that its Go type always has. The
/// creator of an object owns everything else.
pub fn empty(kind: &Kind) -> Value {
    let mut object = json!({"apiVersion": kind.api_version(), "kind": kind.kind, "metadata": {}});
    if kind.is_custom() {
        return object;
    }

    for name in ["spec", "status", "source", "involvedObject"] {
        if SchemaNode::root(kind).is_some_and(|root| root.property(name).is_some()) {
            object[name] = json!({});
        }
    }

    match kind.kind {
        "Pod" => object["spec"]["containers"] = Value::Null,
        "EndpointSlice" => {
            object["addressType"] = "".into();
            object["endpoints"] = Value::Null;
            object["ports"] = Value::Null;
        }
        "Event" => {
            for name in ["firstTimestamp", "lastTimestamp", "eventTime"] {
                object[name] = Value::Null;
            }
            object["reportingComponent"] = "".into();
            object["reportingInstance"] = "".into();
        }
        "NetworkPolicy" => object["spec"]["podSelector"] = json!({}),
        _ => {}
    }

    schema::complete(kind, &mut object);
    object
}

/// The input of [`create`], taken from a new object before defaulting.
pub struct Given {
    owners: Owners,
    /// The fields that the server fills in.
    unowned: Set,
}

impl Given {
    pub fn of(kind: &Kind, object: &Value) -> Self {
        let owners = if owners::is_reset(object) {
            Owners::default()
        } else {
            Owners::of(object).unwrap_or_default()
        };
        let unowned = kind
            .filled_in
            .iter()
            .map(|path| Path::fields(path))
            .filter(|path| !has_path(object, path))
            .collect();

        Self { owners, unowned }
    }
}

/// Sets the owners of a new object. Fields that the server fills in have no owner.
pub fn create(writer: Writer<'_>, given: Given, new: &mut Value) {
    let Given { owners, unowned } = given;
    let live = empty(writer.kind);
    let owners = writer.update_owners(&live, new, owners, writer.manager, &unowned);
    owners.write(new);
}

/// Updates the owners for an update or a patch. `new` has the managed fields that the client sent, and gets
/// those to store.
pub fn update(writer: Writer<'_>, live: &Value, new: &mut Value) {
    let owners = if !writer.subresource.is_none() {
        Owners::of(live).unwrap_or_default()
    } else if owners::is_reset(new) {
        Owners::default()
    } else {
        match Owners::of(new) {
            Ok(requested) if !requested.is_empty() => requested,
            // If a client omits managed fields or sends invalid ones, the existing owners are kept.
            _ => Owners::of(live).unwrap_or_default(),
        }
    };

    // Owners are not tracked before the first apply.
    let owners = if owners.is_empty() {
        owners
    } else {
        writer.update_owners(live, new, owners, writer.manager, &Set::default())
    };
    owners.write(new);
}

/// Rejects a configuration that does not match the schema of its kind, with kube-apiserver's status (500) and
/// message.
pub fn check(kind: &Kind, schema: Option<&Schema>, applied: &Value) -> Result<(), ApiError> {
    let errors = walk::validate(applied, Shape::root(kind, schema));
    if errors.is_empty() {
        Ok(())
    } else {
        Err(schema_error(kind, applied, &errors))
    }
}

/// Applies a configuration to an object (to an [`empty`] one, if there is none), and updates the owners.
///
/// # Errors
/// 409 with the conflicts; 400 and 500 for invalid configurations, as in kube-apiserver.
pub fn apply(writer: Writer<'_>, live: &Value, applied: &Value, force: bool) -> Result<Value, ApiError> {
    let schema = Shape::root(writer.kind, writer.schema);
    if owners::managed_fields(applied).is_some_and(|fields| !fields.is_null()) {
        return Err(ApiError::bad_request("metadata.managedFields must be nil"));
    }
    check(writer.kind, writer.schema, applied)?;

    let mut owners =
        Owners::of(live).map_err(|e| ApiError::internal(format!("failed to decode managed fields: {e}")))?;
    if owners.is_empty() {
        owners = writer.update_owners(
            &empty(writer.kind),
            live,
            owners,
            BEFORE_FIRST_APPLY,
            &Set::default(),
        );
    }

    let manager = writer.manager(writer.manager, Operation::Apply);
    let api_version = writer.kind.api_version();
    let updater = writer.updater(&api_version, &owners);
    let result = match updater.apply(live, applied, owners.clone(), &manager, force) {
        Err(mut conflicts) if writer.manager == KUBECTL => {
            // Fields that client-side apply has set and that are unchanged belong to kubectl.
            let client_side_fields = last_applied::fields(live, &api_version, schema);
            for conflict in &mut conflicts {
                conflict.fields = conflict.fields.difference(&client_side_fields);
            }
            conflicts.retain(|conflict| !conflict.fields.is_empty());
            if conflicts.is_empty() {
                updater.apply(live, applied, owners, &manager, true)
            } else {
                Err(conflicts)
            }
        }
        result => result,
    };

    let mut outcome = result.map_err(|mut conflicts| {
        if *writer.subresource == Subresource::Scale {
            // kube-apiserver converts the owners to the version of the Scale (`ScaleHandler.ToSubresource`).
            for conflict in &mut conflicts {
                conflict.manager.api_version = "autoscaling/v1".to_string();
            }
        }
        conflicts::error(&conflicts)
    })?;

    strip_metadata(&mut outcome.owners, &manager);
    let mut new = match outcome.object {
        Some(object) => {
            if let Some(entry) = outcome.owners.entries.get_mut(&manager) {
                entry.time = Some(writer.now.to_string());
            }
            object
        }
        None => live.clone(),
    };

    if writer.manager == KUBECTL {
        last_applied::update(&mut new, applied);
    }
    outcome.owners.write(&mut new);
    Ok(new)
}

impl<'a> Writer<'a> {
    /// `manager` is empty if unknown. `now` is in the format of metadata.
    pub fn new(kind: &'static Kind, subresource: &'a Subresource, manager: &'a str, now: &'a str) -> Self {
        Self {
            kind,
            schema: None,
            versions: None,
            subresource,
            manager,
            now,
        }
    }

    /// Sets the schema of a custom kind.
    #[must_use]
    pub fn with_schema(self, schema: Option<&'a Schema>) -> Self {
        Self { schema, ..self }
    }

    /// Sets the other versions of a custom kind.
    #[must_use]
    pub fn with_versions(self, versions: Option<&'a dyn Versions>) -> Self {
        Self { versions, ..self }
    }

    fn manager(&self, name: &str, operation: Operation) -> Manager {
        let name = if name.is_empty() { "unknown" } else { name };
        Manager::new(
            name,
            operation,
            &self.kind.api_version(),
            self.subresource.as_str(),
        )
    }

    fn updater<'u>(&'u self, api_version: &'u str, owners: &Owners) -> Updater<'u> {
        let other_schemas = owners
            .entries
            .values()
            .map(|entry| &entry.api_version)
            .filter(|other| *other != api_version)
            .filter_map(|other| {
                let schema = self.versions?.schema_in(other)?;
                let shape = Shape::root(self.kind, Some(schema))?;
                Some((other.clone(), shape))
            })
            .collect();

        Updater {
            schema: Shape::root(self.kind, self.schema),
            api_version,
            other_schemas,
            reset: reset_fields(self.kind, self.subresource),
            resets_one_version: self.kind.is_custom() && self.subresource.is_none(),
        }
    }

    fn update_owners(&self, live: &Value, new: &Value, owners: Owners, name: &str, unowned: &Set) -> Owners {
        let manager = self.manager(name, Operation::Update);
        let api_version = self.kind.api_version();
        let mut updater = self.updater(&api_version, &owners);
        updater.reset.add_all(unowned);

        // The write is first attributed to a temporary manager, which shows whether it changed anything.
        let temporary = Manager::new("", Operation::Update, &api_version, self.subresource.as_str());
        let mut owners = updater.update(live, new, owners, &temporary);
        strip_metadata(&mut owners, &temporary);

        if let Some(written) = owners.entries.remove(&temporary) {
            let mut fields = owners
                .entries
                .remove(&manager)
                .map(|entry| entry.fields)
                .unwrap_or_default();
            fields.append(written.fields);
            let entry = ManagedFieldsEntry {
                fields,
                time: Some(self.now.to_string()),
                ..written
            };
            owners.entries.insert(manager, entry);
        }

        cap_update_managers(&mut owners);
        owners
    }
}

/// The fields that every object has without an owner.
static NEVER_OWNED: LazyLock<Set> = LazyLock::new(|| {
    let metadata = [
        "name",
        "namespace",
        "creationTimestamp",
        "selfLink",
        "uid",
        "clusterName",
        "generation",
        "managedFields",
        "resourceVersion",
    ];
    let mut unowned: Set = ["apiVersion", "kind", "metadata"]
        .iter()
        .map(|name| Path::fields(&[name]))
        .collect();
    for name in metadata {
        unowned.insert(&Path::fields(&["metadata", name]));
    }

    unowned
});

/// Removes [`NEVER_OWNED`] from a manager's fields (`stripMetaManager`).
fn strip_metadata(owners: &mut Owners, manager: &Manager) {
    if let Some(entry) = owners.entries.get_mut(manager) {
        entry.fields.remove_all(&NEVER_OWNED);
        if entry.fields.is_empty() {
            owners.entries.remove(manager);
        }
    }
}

/// The fields that a write of this (sub)resource cannot change (`GetResetFields` of kube-apiserver's
/// strategies).
fn reset_fields(kind: &Kind, subresource: &Subresource) -> Set {
    let names: &[&str] = match subresource {
        Subresource::None if kind.status => &["status"],
        Subresource::None => &[],
        Subresource::Status if kind.is_custom() => &["metadata", "spec"],
        Subresource::Status | Subresource::Approval => &["spec"],
        _ => &["status"],
    };

    let mut fields: Set = names.iter().map(|name| Path::fields(&[name])).collect();
    if *subresource == Subresource::Status {
        for field in kind.status_keeps {
            fields.insert(&Path::fields(&["metadata", field]));
        }
    }
    fields
}

fn has_path(object: &Value, path: &Path) -> bool {
    path.elements
        .iter()
        .try_fold(object, |value, element| match element {
            path::PathElement::Field(name) => value.get(name),
            _ => None,
        })
        .is_some_and(|value| !value.is_null())
}

/// Merges the oldest update managers if there are too many (`capManagersManager`).
fn cap_update_managers(owners: &mut Owners) {
    if owners.entries.len() <= UPDATERS_MAX {
        return;
    }

    let mut updaters: Vec<(Option<String>, Manager)> = owners
        .entries
        .iter()
        .filter(|(manager, _)| manager.operation == Operation::Update)
        .map(|(manager, entry)| (entry.time.clone(), manager.clone()))
        .collect();
    let mut count = updaters.len();
    // RFC 3339 timestamps in UTC sort as text.
    updaters.sort();

    let mut oldest_by_version: BTreeMap<String, Manager> = BTreeMap::new();
    for (time, manager) in updaters {
        if count <= UPDATERS_MAX {
            return;
        }

        let bucket = Manager::new(ANCIENT_CHANGES, Operation::Update, &manager.api_version, "");
        let Some(first) = oldest_by_version.get(&manager.api_version).cloned() else {
            oldest_by_version.insert(manager.api_version.clone(), manager);
            continue;
        };

        if !owners.entries.contains_key(&bucket)
            && let Some(entry) = owners.entries.remove(&first)
        {
            owners.entries.insert(bucket.clone(), entry);
        }

        if let Some(old) = owners.entries.remove(&manager)
            && let Some(merged) = owners.entries.get_mut(&bucket)
        {
            merged.fields.add_all(&old.fields);
            merged.time = time;
            count -= 1;
        }
    }
}

fn schema_error(kind: &Kind, applied: &Value, errors: &[String]) -> ApiError {
    let text = walk::describe(errors);
    let message = format!(
        "failed to create typed patch object ({}/{}; {}/{}, Kind={}): {text}",
        meta_text(applied, "namespace"),
        meta_text(applied, "name"),
        kind.group,
        kind.version,
        kind.kind
    );
    ApiError::new(Reason::Unknown, message)
}

/// Whether two objects are equal, apart from the revision and the times of managed fields.
pub fn is_same(a: &Value, b: &Value) -> bool {
    equal_except(a, b, &["metadata"])
        && equal_except(
            &a["metadata"],
            &b["metadata"],
            &["managedFields", "resourceVersion"],
        )
        && (owners::managed_fields(a) == owners::managed_fields(b) || owners::equal_except_times(a, b))
}

fn equal_except(a: &Value, b: &Value, ignored: &[&str]) -> bool {
    entries_except(a, ignored).eq(entries_except(b, ignored))
}

fn entries_except<'a>(map: &'a Value, ignored: &'a [&str]) -> impl Iterator<Item = (&'a String, &'a Value)> {
    map.as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| !ignored.contains(&name.as_str()))
}
