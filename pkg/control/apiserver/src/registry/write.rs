//! Updates objects. Validation, admission and quotas also apply to new ones.

use std::pin::pin;

use serde_json::Value;
use svcnet_api::{ApiError, Kind, Operation, Reason, Request, Reservation};
use svcnet_store::{Change, Write};

use super::attempt::{Attempt, Stored, WriteError};
use super::commit::ATTEMPTS_MAX;
use super::mutation::NameSource;
use super::update::prepare;
use super::{
    Outcome, Registry, WriteRequest, WriteResult, certificates, delete, interception, limit_range,
    pod_security, priority, resize, runtime_class, service_account, storage,
};
use crate::object::{self, Subresource, managed, scale, size};

impl Registry {
    /// Updates an object. `change` derives the new object from the stored one, and may be called again.
    pub(crate) async fn modify(
        &self,
        request: WriteRequest,
        mut change: impl FnMut(&Value) -> Result<Value, ApiError> + Send,
    ) -> Result<WriteResult, ApiError> {
        let job = self.budget.job();
        job.run(pin!(async {
            for _ in 0..ATTEMPTS_MAX {
                match self.modify_once(&request, &mut change).await {
                    Err(WriteError::Conflict) => self.sync_after_conflict().await?,
                    result => return result.map_err(WriteError::into_error),
                }
            }
            Err(WriteError::Conflict.into_error())
        }))
        .await
    }

    async fn modify_once(
        &self,
        request: &WriteRequest,
        change: &mut (dyn FnMut(&Value) -> Result<Value, ApiError> + Send),
    ) -> Result<WriteResult, WriteError> {
        let mut attempt = Attempt::begin(self, request, interception::Operation::Update).await?;
        let mut stored = attempt.read(request)?;
        stored.object = attempt.in_requested_version(stored.object).await?;
        let desired = change(&stored.object)?;
        let new = prepare(request, &stored, desired)?;

        let removes_object = delete::is_removable(&new, request.kind) && !request.dry_run;
        let only_removes_finalizers =
            removes_object && changes_only_finalizers(request.kind, &stored.object, &new);
        let mut new = self
            .mutate(request, &attempt, Some(&stored), NameSource::Client, new)
            .await?;
        if !removes_object || !delete::is_removable(&new, request.kind) {
            return self.finish(request, attempt, Some(stored), new).await;
        }

        // The update removes the last finalizer. An earlier release may have stored an object that is invalid
        // now, and the controllers that release it cannot correct it.
        if only_removes_finalizers && attempt.custom.is_none() {
            self.review(request, &attempt, Some(&stored.object), &new).await?;
        } else {
            self.check_final_update(request, &mut attempt, &stored, &mut new)
                .await?;
        }
        let mut result = self.remove(request, attempt, stored).await?;

        // As in Kubernetes, the client gets the updated object, and watchers get the stored one.
        let mut removed: Value = serde_json::from_slice(&result.object).map_err(ApiError::internal)?;
        new["metadata"]["resourceVersion"] = removed["metadata"]["resourceVersion"].take();
        result.object = new.to_string().into();
        Ok(result)
    }

    /// Validates and admits an update that results in a deletion. Validation needs the object's allocations,
    /// which are released again, because the object is not stored.
    async fn check_final_update(
        &self,
        request: &WriteRequest,
        attempt: &mut Attempt<'_>,
        stored: &Stored,
        new: &mut Value,
    ) -> Result<(), WriteError> {
        let old = Some(&stored.object);
        attempt.lock(Some(stored)).await?;
        self.allocations.follow();
        let reservations = self.admit(&request.admission(Operation::Update, old), Some(&mut *new))?;
        self.check(request, attempt, old, new).await?;
        drop(reservations);

        if attempt.may_call_webhook() {
            attempt.unlock();
            self.review(request, attempt, old, new).await?;
        }
        Ok(())
    }

    /// The second half of a create or update: allocation, validation, quotas and commit.
    pub(super) async fn finish(
        &self,
        request: &WriteRequest,
        mut attempt: Attempt<'_>,
        stored: Option<Stored>,
        mut new: Value,
    ) -> Result<WriteResult, WriteError> {
        let old = stored.as_ref().map(|stored| &stored.object);
        let (operation, outcome) = match old {
            Some(_) => (Operation::Update, Outcome::Updated),
            None => (Operation::Create, Outcome::Created),
        };
        let admission = request.admission(operation, old);

        attempt.lock(stored.as_ref()).await?;
        self.allocations.follow();
        let mut reservations = self.admit(&admission, Some(&mut new))?;
        self.check(request, &attempt, old, &new).await?;

        if attempt.may_call_webhook() {
            reservations.clear();
            attempt.unlock();
            self.review(request, &attempt, old, &new).await?;
        }

        if let Some(custom) = &attempt.custom {
            // Reads rely on stored defaults, and a write to the scale is validated without them.
            // Mutations may have added unknown fields.
            let is_incomplete = request.subresource == Subresource::Scale || attempt.chain.is_some();
            if is_incomplete && custom.version().storage {
                custom.complete(&mut new)?;
            }
            new = self.encode(new, custom).await?;
        }

        if attempt.may_call_webhook() {
            attempt.lock(stored.as_ref()).await?;
            // The object now specifies its addresses and ports. Another write may have taken them meanwhile.
            self.allocations.follow();
            reservations = self
                .admit(&admission, Some(&mut new))
                .map_err(|_| WriteError::Conflict)?;
        }

        (request.kind.default_after_validation)(&mut new);

        let charge = self.charge_quotas(request, old, &new).await?;
        if old.is_none() && has_revision(request, &new) {
            return Err(revision_on_create_error().into());
        }

        let before = stored.as_ref().map(|stored| stored.entry.value.clone());
        if let Some(stored) = &stored
            && is_unchanged(&attempt, stored, &new)?
        {
            let unchanged = WriteResult::new(Outcome::Unchanged, stored.entry.value.clone());
            return Ok(WriteResult { before, ..unchanged });
        }

        self.enforce_size_limit(request, old, &mut new)?;
        let object = if request.dry_run {
            new.to_string().into()
        } else {
            let write = Write {
                key: attempt.key.clone(),
                change: Change::Put(object::template(&new)),
                expect: stored.as_ref().map(|stored| stored.entry.revision),
                guards: std::mem::take(&mut attempt.guards),
            };
            self.commit(request, operation, write, reservations, &charge.writes)
                .await?
        };

        Ok(WriteResult {
            outcome,
            object,
            before,
        })
    }

    /// Rejects an object that is too large. As in kube-apiserver, a write other than an apply first drops the
    /// managed fields.
    fn enforce_size_limit(
        &self,
        request: &WriteRequest,
        old: Option<&Value>,
        new: &mut Value,
    ) -> Result<(), ApiError> {
        let weight_max = size::weight_max(request.kind, self.budget.weight_max());
        let Err(too_large) = size::check(request.kind, old, new, weight_max) else {
            return Ok(());
        };

        // An object has a limited number of update managers, so small status updates cannot grow it without
        // bound.
        let is_status_update = request.subresource == Subresource::Status && !request.applies;
        if is_status_update && old.is_some_and(|old| size::is_small_status_change(old, new)) {
            return Ok(());
        }

        // A pod is bound only once, so bindings cannot either.
        if request.subresource == Subresource::Binding
            && old.is_some_and(|old| size::is_small_binding(old, new))
        {
            return Ok(());
        }

        if request.applies {
            return Err(too_large);
        }
        let dropped = object::metadata(new).remove("managedFields");
        if dropped.is_none() {
            return Err(too_large);
        }

        size::check(request.kind, old, new, weight_max)?;
        let warning = "metadata.managedFields was dropped, because the object would be too large with it";
        request.recorder.warn(warning.to_string());
        Ok(())
    }

    /// Runs validation, and the built-in validating admission.
    pub(super) async fn check(
        &self,
        request: &WriteRequest,
        attempt: &Attempt<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), ApiError> {
        self.validate(request, attempt.custom.as_ref(), old, new)?;
        if attempt.custom.is_some() {
            return Ok(());
        }

        service_account::check(self, request, old, new)?;
        runtime_class::check(self, request, old, new)?;
        limit_range::check(self, request, old, new)?;
        resize::check(self, request, old, new)?;
        priority::check(self, request, old, new)?;
        storage::check(self, request, old, new)?;
        certificates::check(self, request, old, new)?;
        pod_security::admit(self, request, old, new).await
    }

    /// Runs the validating policies and webhooks.
    pub(super) async fn review(
        &self,
        request: &WriteRequest,
        attempt: &Attempt<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), ApiError> {
        let Some(chain) = &attempt.chain else {
            return Ok(());
        };

        if request.subresource != Subresource::Scale {
            return chain.validate(self, request, old, Some(new)).await;
        }

        let paths = attempt
            .custom
            .as_ref()
            .and_then(|custom| custom.version().scale.as_ref());
        let old = old.map(|old| scale::of(old, paths));
        let new = scale::of(new, paths);
        chain.validate(self, request, old.as_ref(), Some(&new)).await
    }

    /// Calls every admission hook. If one denies the write, dropping the reservations releases what the
    /// others allocated.
    pub(super) fn admit(
        &self,
        request: &Request<'_>,
        mut new: Option<&mut Value>,
    ) -> Result<Vec<Box<dyn Reservation>>, ApiError> {
        // Hooks recognize kinds by name, which a custom kind may share.
        if request.kind.defined.is_some() {
            return Ok(Vec::new());
        }

        let mut reservations = Vec::new();
        for admission in &self.config.admissions {
            if let Some(reservation) = admission.admit(request, new.as_deref_mut())? {
                reservations.push(reservation);
            }
        }
        Ok(reservations)
    }
}

fn changes_only_finalizers(kind: &Kind, old: &Value, new: &Value) -> bool {
    without_finalizers(kind, old.clone()) == without_finalizers(kind, new.clone())
}

fn without_finalizers(kind: &Kind, mut object: Value) -> Value {
    let metadata = object::metadata(&mut object);
    metadata.remove("finalizers");
    // Clients may omit these in an update.
    metadata.remove("managedFields");

    if kind.finalize {
        object["spec"]["finalizers"] = Value::Null;
    }
    object
}

/// Whether the storage layer of kube-apiserver, which follows all admission and which a dry run skips, would
/// refuse a new object for its `resourceVersion` (k8s.io/apiserver, pkg/storage/etcd3).
pub(super) fn has_revision(request: &WriteRequest, new: &Value) -> bool {
    let revision = object::meta_text(new, "resourceVersion").parse::<u64>();
    !request.dry_run && revision.is_ok_and(|revision| revision != 0)
}

pub(super) fn revision_on_create_error() -> ApiError {
    ApiError::new(
        Reason::Unknown,
        "resourceVersion should not be set on objects to be created",
    )
}

/// Whether an update needs no write. A custom resource is rewritten if its version or defaults are outdated:
/// storage migrations consist of such updates.
fn is_unchanged(attempt: &Attempt<'_>, stored: &Stored, new: &Value) -> Result<bool, ApiError> {
    if attempt.custom.is_none() {
        return Ok(managed::is_same(&stored.object, new));
    }

    let as_stored = object::parse(&stored.entry)?;
    Ok(managed::is_same(&as_stored, new))
}
