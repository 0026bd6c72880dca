//! The first half of a create or update, which may change the object: defaulting, field ownership, and
//! mutating admission.

use serde_json::Value;
use svcnet_api::{ApiError, Kind, schema};

use super::attempt::{Attempt, Stored};
use super::catalog::CustomKind;
use super::interception::Chain;
use super::update::{bump_generation, changes_generation, prepare, set_namespace};
use super::{
    Registry, WriteRequest, certificates, default_class, default_tolerations, limit_range, namespace,
    node_taint, pod_scheduling, priority, replaced, rules, runtime_class, service_account, storage,
    topology_labels,
};
use crate::budget::{WRITE_COPIES, too_many_requests};
use crate::object::{self, Subresource, managed, meta_text, scale, size};

/// The metadata that the server sets on a new object.
const IDENTITY: [&str; 3] = ["uid", "creationTimestamp", "generation"];

/// How much heavier than its limit an object may be before its managed fields are updated, in bytes.
const WEIGHT_SLACK: usize = 1 << 20;

/// Who chose the name of an object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NameSource {
    Client,
    /// The server, from `metadata.generateName`.
    Generated,
}

/// The state that the managed fields of a write are derived from.
enum Baseline<'a> {
    Stored(&'a Value),
    Given(managed::Given),
}

/// Removes the fields that a client cannot set on a new object.
pub(super) fn clear_server_fields(request: &WriteRequest, new: &mut Value) {
    let metadata = object::metadata(new);
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"]
        .iter()
        .chain(&IDENTITY)
    {
        metadata.remove(*field);
    }

    if request.kind.status
        && !request.kind.status_on_create
        && let Some(fields) = new.as_object_mut()
    {
        fields.remove("status");
    }
}

impl Registry {
    pub(super) async fn mutate(
        &self,
        request: &WriteRequest,
        attempt: &Attempt<'_>,
        stored: Option<&Stored>,
        name_source: NameSource,
        mut new: Value,
    ) -> Result<Value, ApiError> {
        let old = stored.map(|stored| &stored.object);
        let custom = attempt.custom.as_ref();
        self.authorizer
            .admit(&request.user, &request.attributes(), old, Some(&new))?;

        let baseline = match old {
            Some(old) => Baseline::Stored(old),
            None => Baseline::Given(managed::Given::of(request.kind, &new)),
        };

        // Omitting a default is not a change, and neither is a default that an earlier release did not set.
        // A custom resource is read with its defaults, so one that only the written version has is a change.
        let mut is_edited = (custom.is_some() && request.subresource.is_none())
            || old.is_some_and(|old| changes_generation(request, old, &new));
        self.default_and_track(request, custom, baseline, &mut new)?;
        object::check_depth(&new)?;
        self.set_built_in(request, old, &mut new)?;

        if let Some(chain) = &attempt.chain {
            // Kept as text, which takes a fraction of the memory of a cloned `Value`.
            let unpatched = new.to_string();
            new = match stored {
                Some(stored) => self.intercept_update(request, chain, custom, stored, new).await?,
                None => self.intercept_create(request, chain, name_source, new).await?,
            };
            let patched = new.to_string();
            if patched != unpatched {
                if !is_edited && old.is_some() {
                    let before = object::parse_bytes(unpatched.as_bytes())?;
                    is_edited = changes_generation(request, &before, &new);
                }
                // A custom resource has its defaults, and is pruned when it is stored.
                if custom.is_none() {
                    rules::default(request, None, &mut new, old)?;
                }
                self.check_growth(request.kind, old, &new)?;
                object::check_depth(&new)?;
                // As in Kubernetes, built-in admission also applies to what webhooks have added.
                self.set_built_in(request, old, &mut new)?;
            }
        }

        if old.is_none() {
            namespace::add_finalizer(request.kind, &mut new);
        }
        if old.is_none() && request.kind.is_pod() {
            pod_scheduling::report_gates(&mut new);
            if pod_scheduling::merge_label_keys(&mut new) {
                self.check_growth(request.kind, old, &new)?;
            }
        }

        if is_edited && old.is_some_and(|old| changes_generation(request, old, &new)) {
            bump_generation(&mut new);
        }
        Ok(new)
    }

    fn default_and_track(
        &self,
        request: &WriteRequest,
        custom: Option<&CustomKind>,
        baseline: Baseline<'_>,
        new: &mut Value,
    ) -> Result<(), ApiError> {
        let old = match baseline {
            Baseline::Stored(old) => Some(old),
            Baseline::Given(_) => None,
        };

        if old.is_some()
            && let Some(default_on_decode) = request.kind.default_on_decode
        {
            default_on_decode(new);
            schema::complete(request.kind, new);
            self.check_growth(request.kind, old, new)?;
            track_fields(request, custom, baseline, new)?;
            return rules::default(request, custom, new, old);
        }

        rules::default(request, custom, new, old)?;
        self.check_growth(request.kind, old, new)?;
        track_fields(request, custom, baseline, new)
    }

    /// Defaults and patches can make an object much heavier than the request. This rejects an oversized
    /// object before it is copied, and reserves memory for any other.
    fn check_growth(&self, kind: &Kind, old: Option<&Value>, new: &Value) -> Result<(), ApiError> {
        let weight_max = size::weight_max(kind, self.budget.weight_max());
        let weight = size::check_weight(old, new, weight_max, WEIGHT_SLACK)?;

        // A write that holds its lock cannot wait. The reservation has room for the usual defaults.
        let job = self.budget.job();
        if weight > job.reserved().max(WEIGHT_SLACK) && !job.try_reserve(weight * WRITE_COPIES) {
            return Err(too_many_requests());
        }
        Ok(())
    }

    fn set_built_in(
        &self,
        request: &WriteRequest,
        old: Option<&Value>,
        new: &mut Value,
    ) -> Result<(), ApiError> {
        if request.kind.defined.is_some() {
            return Ok(());
        }

        if request.kind.is_pod() && request.subresource == Subresource::None {
            default_tolerations::set(new);
            if let Some(old) = old {
                pod_scheduling::keep_merged_selectors(old, new);
            }
        }
        if old.is_none() {
            default_class::set(self, request.kind, new);
            node_taint::set(request.kind, new);
            service_account::set(self, request, new)?;
            runtime_class::set(self, request, new)?;
        }

        priority::set(self, request, old, new)?;
        storage::set(self, request, old, new);
        topology_labels::set(self, request.kind, old, new)?;
        limit_range::set(self, request, old, new)?;
        certificates::set(self, request, old, new)?;
        replaced::admit(self, request, old, new)
    }

    /// Webhooks see a new object without its identity: some detect a creation by the missing timestamp, and
    /// they may choose the name.
    async fn intercept_create(
        &self,
        request: &WriteRequest,
        chain: &Chain,
        name_source: NameSource,
        mut new: Value,
    ) -> Result<Value, ApiError> {
        let metadata = object::metadata(&mut new);
        let identity: Vec<_> = IDENTITY
            .iter()
            .filter_map(|field| metadata.remove_entry(*field))
            .collect();

        let mut webhook_request = request.clone();
        if name_source == NameSource::Generated {
            metadata.remove("name");
            webhook_request.name.clear();
        }

        let status = if request.kind.status && !request.kind.status_on_create {
            new.get("status").cloned()
        } else {
            None
        };

        chain.mutate(self, &webhook_request, None, Some(&mut new)).await?;

        set_namespace(request, &mut new)?;
        clear_server_fields(request, &mut new);
        if let Some(status) = status {
            new["status"] = status;
        }

        if meta_text(&new, "name").is_empty() {
            new["metadata"]["name"] = request.name.as_str().into();
        }
        object::metadata(&mut new).extend(identity);
        Ok(new)
    }

    async fn intercept_update(
        &self,
        request: &WriteRequest,
        chain: &Chain,
        custom: Option<&CustomKind>,
        stored: &Stored,
        mut new: Value,
    ) -> Result<Value, ApiError> {
        if request.subresource == Subresource::Scale {
            let paths = custom.and_then(|custom| custom.version().scale.as_ref());
            let old = scale::of(&stored.object, paths);
            let mut desired = scale::of(&new, paths);
            chain
                .mutate(self, request, Some(&old), Some(&mut desired))
                .await?;
            return scale::apply(&new, &desired, paths);
        }

        let is_changed = chain
            .mutate(self, request, Some(&stored.object), Some(&mut new))
            .await?;
        if !is_changed {
            return Ok(new);
        }

        // A webhook can change no more than the client.
        prepare(request, stored, new)
    }
}

/// Updates the managed fields.
fn track_fields(
    request: &WriteRequest,
    custom: Option<&CustomKind>,
    baseline: Baseline<'_>,
    new: &mut Value,
) -> Result<(), ApiError> {
    let now = object::now();
    let schema = custom.map(CustomKind::schema).transpose()?;
    let writer = managed::Writer::new(request.kind, &request.subresource, &request.manager, &now)
        .with_schema(schema)
        .with_versions(custom.map(|custom| custom as &dyn managed::Versions));

    match baseline {
        _ if request.applies => {}
        Baseline::Stored(old) if request.subresource == Subresource::Scale => {
            let paths = custom.and_then(|custom| custom.version().scale.as_ref());
            managed::rescale(writer, scale::replicas_path(paths), old, new);
        }
        Baseline::Stored(old) => managed::update(writer, old, new),
        Baseline::Given(given) => managed::create(writer, given, new),
    }
    Ok(())
}
