//! ResourceQuota admission.
//!
//! Usage comes from an index that follows the store ([`index`]), not from the quota's status, which any
//! administrator can overwrite. Writes that increase usage hold a lock of their namespace from the check
//! until the commit.
//!
//! Servers that share an etcd do not share that lock. As kube-apiserver does, they write the new usage to the
//! status of each charged quota, here in the object's own transaction. Of two concurrent charges one fails
//! its compare-and-swap, and is checked again.

mod index;
mod status;

use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::quota::{matches_kind, matches_scopes, missing_resources, usage};
use svcnet_api::registry::by_resource;
use svcnet_api::types::{Total, Usage};
use svcnet_api::{ApiError, Fields as _, Kind};
use svcnet_store::{Change, Write};

use self::index::UsageIndex;
pub(crate) use self::status::run;
use super::locks::{Guard, Locks};
use super::{Registry, WriteRequest, storage};
use crate::auth::Role;
use crate::object::{self, Subresource, meta_text};

#[derive(Debug, Default)]
pub(super) struct Quotas {
    /// A lock for each namespace.
    locks: Locks<String>,
    index: UsageIndex,
}

/// A write that fits its quotas. It must be held until the write is committed.
#[derive(Debug, Default)]
pub(super) struct Charge<'a> {
    _lock: Option<Guard<'a, String>>,
    /// Updates of the charged quotas, for the same transaction. Empty unless the store is shared.
    pub(super) writes: Vec<Write>,
}

/// The amounts that a write adds to the usage of one quota.
struct Increase {
    quota: Value,
    revision: u64,
    requested: Usage,
}

impl Registry {
    /// Refuses an object that exceeds a quota.
    pub(super) async fn charge_quotas(
        &self,
        request: &WriteRequest,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<Charge<'_>, ApiError> {
        let kind = request.kind;
        let is_charged = match request.subresource {
            Subresource::None | Subresource::Resize => true,
            // The usage of a claim depends on the size and the class in its status.
            Subresource::Status => storage::is_claim(kind),
            _ => false,
        };
        // A node's Pods represent containers that are already running.
        if !kind.namespaced || !is_charged || matches!(request.user.role, Role::Node(_)) {
            return Ok(Charge::default());
        }

        let Some(quotas) = by_resource("", "v1", "resourcequotas") else {
            return Ok(Charge::default());
        };
        if self.increases(quotas, request, old, new).is_empty() {
            return Ok(Charge::default());
        }

        let lock = self.quotas.locks.lock(request.namespace.clone()).await;

        // Read each quota again under the lock, and before its usage, so that the usage includes every charge
        // up to the quota's revision.
        let mut writes = Vec::new();
        for increase in self.increases(quotas, request, old, new) {
            let quota = &increase.quota;
            let used = self.quotas.index.used(self, quota, kind, Timestamp::now());
            if sets_resources(request, old)
                && let Some(why) = missing_resources(quota, new)
            {
                let why = format!("failed quota: {}: {why}", meta_text(quota, "name"));
                return Err(ApiError::forbidden(kind, &request.name, &why));
            }
            // A status reports what a driver has done already, so it is charged but never refused.
            if request.subresource != Subresource::Status
                && let Some(why) = describe_excess(quota, &increase.requested, &used)
            {
                return Err(ApiError::forbidden(kind, &request.name, &why));
            }

            if self.store.is_shared() {
                writes.push(Write {
                    key: self.key(quotas, &request.namespace, meta_text(quota, "name")),
                    expect: Some(increase.revision),
                    change: Change::Put(object::template(&increase.apply_to_status(&used))),
                    guards: Vec::new(),
                });
            }
        }

        Ok(Charge {
            _lock: Some(lock),
            writes,
        })
    }

    /// The quotas that a write must be checked against.
    fn increases(
        &self,
        quotas: &Kind,
        request: &WriteRequest,
        old: Option<&Value>,
        new: &Value,
    ) -> Vec<Increase> {
        let kind = request.kind;
        let mut increases = Vec::new();
        for entry in self.entries(quotas, Some(&request.namespace)) {
            let Ok(quota) = object::parse(&entry) else {
                continue;
            };
            if !matches_kind(&quota, kind) || !matches_scopes(&quota, kind, new) {
                continue;
            }

            let requested = requested(&quota, kind, old, new);
            let is_incomplete = sets_resources(request, old) && missing_resources(&quota, new).is_some();
            if is_incomplete || !requested.is_empty() {
                increases.push(Increase {
                    quota,
                    revision: entry.revision,
                    requested,
                });
            }
        }

        increases
    }
}

impl Increase {
    /// The quota with this increase in its status.
    fn apply_to_status(&self, used: &Usage) -> Value {
        let mut quota = self.quota.clone();
        let mut status_used = quota["status"]["used"].as_object().cloned().unwrap_or_default();
        for (name, amount) in &self.requested {
            let total = used.get(name).copied().unwrap_or_default().plus(*amount);
            status_used.insert(name.clone(), total.to_string().into());
        }

        quota["status"] = json!({"hard": quota["spec"]["hard"], "used": status_used});
        quota
    }
}

/// Whether a write sets the resources of a Pod's containers.
fn sets_resources(request: &WriteRequest, old: Option<&Value>) -> bool {
    request.kind.is_pod() && (old.is_none() || request.subresource == Subresource::Resize)
}

/// By how much a write increases the amounts that a quota limits. An update that moves an object into the
/// quota's scope requests all that the object uses.
fn requested(quota: &Value, kind: &Kind, old: Option<&Value>, new: &Value) -> Usage {
    let before = match old {
        Some(old) if matches_scopes(quota, kind, old) => usage(kind, old),
        _ => Usage::new(),
    };

    let mut requested = usage(kind, new);
    requested.retain(|name, amount| {
        *amount = amount.minus(before.get(name).copied().unwrap_or_default());
        amount.exceeds(Total::default()) && quota["spec"]["hard"].has(name)
    });
    requested
}

/// Describes how a quota would be exceeded, with Kubernetes' message.
fn describe_excess(quota: &Value, increase: &Usage, used: &Usage) -> Option<String> {
    let mut requests = Vec::new();
    let mut usages = Vec::new();
    let mut limits = Vec::new();
    for (name, limit) in quota["spec"].entries("hard") {
        let Some(&requested) = increase.get(name) else {
            continue;
        };

        let used = used.get(name).copied().unwrap_or_default();
        let limit = Total::of(limit);
        if used.plus(requested).exceeds(limit) {
            requests.push(format!("{name}={requested}"));
            usages.push(format!("{name}={used}"));
            limits.push(format!("{name}={limit}"));
        }
    }

    if requests.is_empty() {
        return None;
    }
    Some(format!(
        "exceeded quota: {}, requested: {}, used: {}, limited: {}",
        meta_text(quota, "name"),
        requests.join(","),
        usages.join(","),
        limits.join(",")
    ))
}
