//! One attempt of a write, and its lock.
//!
//! A write normally holds its object's lock from reading it until the commit. A write that calls a webhook
//! must not: a webhook that hangs would block all other writes of the object, and one that writes to it would
//! deadlock. Such a write locks only between the calls, and starts over if the object has changed.

use serde_json::Value;
use svcnet_api::{ApiError, schema};
use svcnet_store::{Entry, Key};

use super::catalog::CustomKind;
use super::interception::{Chain, Operation};
use super::locks::Guard;
use super::{Registry, WriteRequest, rules};
use crate::object;

pub(super) struct Attempt<'a> {
    registry: &'a Registry,
    lock: Option<Guard<'a, Key>>,
    pub(super) key: Key,
    /// The webhooks and policies that match the write.
    pub(super) chain: Option<Chain>,
    pub(super) custom: Option<CustomKind>,
    /// The revisions of other objects that the commit depends on.
    pub(super) guards: Vec<(Key, u64)>,
}

pub(super) struct Stored {
    pub(super) entry: Entry,
    pub(super) object: Value,
}

/// Why a write was not committed.
pub(super) enum WriteError {
    Refused(ApiError),
    /// A concurrent write won: retry.
    Conflict,
}

impl<'a> Attempt<'a> {
    pub(super) async fn begin(
        registry: &'a Registry,
        request: &WriteRequest,
        operation: Operation,
    ) -> Result<Self, ApiError> {
        let custom = registry.catalog.custom(request.kind)?;
        let mut guards = Vec::new();
        if let Some(custom) = &custom
            && let Some(guard) = registry.catalog.guard(&custom.installed)
        {
            guards.push(guard);
        }

        let key = registry.key(request.kind, &request.namespace, &request.name);
        let chain = if request.is_admitted {
            None
        } else {
            Chain::of(registry, request, operation)
        };
        let mut attempt = Self {
            registry,
            lock: None,
            key,
            chain,
            custom,
            guards,
        };

        let job = registry.budget.job();
        if attempt.evaluates_user_code(request) {
            job.offload().await;
        }

        loop {
            if !attempt.may_call_webhook() {
                attempt.lock = Some(registry.lock(&attempt.key).await);
            }
            let stored = registry.store.get(&attempt.key);
            if stored.as_ref().is_none_or(|entry| job.try_prepare_write(entry)) {
                return Ok(attempt);
            }

            attempt.unlock();
            job.prepare_write(0, stored).await?;
        }
    }

    /// Whether the write compiles or evaluates schemas, patterns or CEL, whose cost is unrelated to its size.
    fn evaluates_user_code(&self, request: &WriteRequest) -> bool {
        // Heartbeats and leader elections are not offloaded, so that they do not queue behind other work. A
        // matching policy offloads them only if it has yet to be compiled.
        let is_intercepted = self.chain.is_some() && !request.kind.volatile;
        let has_schema = self.custom.is_some() || request.kind.evaluates_schema;
        is_intercepted || has_schema || rules::is_definition(request.kind)
    }

    /// Whether the write may wait for a webhook.
    pub(super) fn may_call_webhook(&self) -> bool {
        self.chain.is_some()
            || self
                .custom
                .as_ref()
                .is_some_and(|custom| custom.installed.definition.conversion.is_some())
    }

    /// Locks the object. Fails with a conflict if it has changed since it was read.
    pub(super) async fn lock(&mut self, read: Option<&Stored>) -> Result<(), WriteError> {
        if self.lock.is_some() {
            return Ok(());
        }

        self.lock = Some(self.registry.lock(&self.key).await);

        let current = self.registry.store.get(&self.key).map(|entry| entry.revision);
        if current == read.map(|stored| stored.entry.revision) {
            Ok(())
        } else {
            Err(WriteError::Conflict)
        }
    }

    pub(super) fn unlock(&mut self) {
        self.lock = None;
    }

    /// Reads the object. A custom resource stays in the version in which it is stored.
    pub(super) fn read(&self, request: &WriteRequest) -> Result<Stored, ApiError> {
        let entry = self
            .registry
            .store
            .get(&self.key)
            .ok_or_else(|| ApiError::not_found(request.kind, &request.name))?;

        let mut object = object::parse(&entry)?;
        match &self.custom {
            Some(custom) if custom.is_current(&entry) => {}
            Some(custom) => custom.installed.refresh(&mut object)?,
            // A server of an earlier release may have written it since this one started.
            None => {
                schema::complete(request.kind, &mut object);
            }
        }

        Ok(Stored { entry, object })
    }

    /// Converts a stored object to the version of the request.
    pub(super) async fn in_requested_version(&self, object: Value) -> Result<Value, ApiError> {
        match &self.custom {
            Some(custom) => self.registry.convert_custom(object, custom).await,
            None => Ok(object),
        }
    }
}

impl WriteError {
    pub(super) fn into_error(self) -> ApiError {
        match self {
            Self::Refused(error) => error,
            Self::Conflict => ApiError::new(
                svcnet_api::Reason::ServiceUnavailable,
                "the object was changed by another write; try again",
            ),
        }
    }
}

impl From<ApiError> for WriteError {
    fn from(error: ApiError) -> Self {
        Self::Refused(error)
    }
}
