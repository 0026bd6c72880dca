//! Creates objects: chooses the name and the identity, and detects duplicates.

use serde_json::Value;
use svcnet_api::{ApiError, Reason};

use super::attempt::{Attempt, WriteError};
use super::commit::ATTEMPTS_MAX;
use super::mutation::{NameSource, clear_server_fields};
use super::update::{name_mismatch, set_namespace};
use super::write::{has_revision, revision_on_create_error};
use super::{Registry, WriteRequest, WriteResult, interception, namespace};
use crate::object;

/// Maximum attempts to generate an unused name.
const GENERATE_ATTEMPTS_MAX: usize = 8;

/// A new object that can be retried. A retry decodes it from JSON, which needs much less memory than a cloned
/// `Value`.
struct Draft {
    first: Option<Value>,
    text: Vec<u8>,
}

impl Draft {
    fn new(object: Value) -> Self {
        Self {
            text: serde_json::to_vec(&object).unwrap_or_default(),
            first: Some(object),
        }
    }

    fn take(&mut self) -> Result<Value, ApiError> {
        match self.first.take() {
            Some(object) => Ok(object),
            None => serde_json::from_slice(&self.text).map_err(ApiError::internal),
        }
    }
}

impl Registry {
    pub(crate) async fn create(&self, request: WriteRequest, new: Value) -> Result<WriteResult, ApiError> {
        let job = self.budget.job();
        job.run(Box::pin(self.create_with_name(request, new)).as_mut())
            .await
    }

    /// Creates an object with its own name, or with a generated one.
    async fn create_with_name(
        &self,
        mut request: WriteRequest,
        mut new: Value,
    ) -> Result<WriteResult, ApiError> {
        if let Some(why) = request.kind.always_empty {
            return Err(ApiError::new(Reason::MethodNotAllowed, why));
        }

        set_namespace(&request, &mut new)?;
        let prefix = object::meta_text(&new, "generateName").to_string();
        let mut requested_name = object::meta_text(&new, "name").to_string();
        if !request.name.is_empty() && !requested_name.is_empty() && requested_name != request.name {
            return Err(name_mismatch(&requested_name, &request.name));
        }
        if requested_name.is_empty() {
            requested_name.clone_from(&request.name);
        }

        let name_source = if requested_name.is_empty() && !prefix.is_empty() {
            NameSource::Generated
        } else {
            NameSource::Client
        };

        let mut new = Draft::new(new);
        for _ in 0..GENERATE_ATTEMPTS_MAX {
            request.name = match name_source {
                NameSource::Generated => object::generated_name(&prefix),
                NameSource::Client => requested_name.clone(),
            };
            match self.create_named(&request, name_source, &mut new).await {
                Err(error)
                    if error.reason == Reason::AlreadyExists && name_source == NameSource::Generated => {}
                result => return result,
            }
        }

        Err(ApiError::already_exists(request.kind, &request.name))
    }

    async fn create_named(
        &self,
        request: &WriteRequest,
        name_source: NameSource,
        draft: &mut Draft,
    ) -> Result<WriteResult, ApiError> {
        let uid = uuid::Uuid::new_v4().to_string();
        let now = object::now();
        for _ in 0..ATTEMPTS_MAX {
            let mut new = draft.take()?;
            clear_server_fields(request, &mut new);

            let metadata = object::metadata(&mut new);
            metadata.insert("name".to_string(), request.name.as_str().into());
            metadata.insert("uid".to_string(), uid.as_str().into());
            metadata.insert("creationTimestamp".to_string(), now.as_str().into());
            if request.kind.generation {
                metadata.insert("generation".to_string(), 1.into());
            }

            match self.create_once(request, name_source, new).await {
                Err(WriteError::Conflict) => self.sync_after_conflict().await?,
                result => return result.map_err(WriteError::into_error),
            }
        }

        Err(ApiError::new(
            Reason::ServiceUnavailable,
            "the namespace keeps changing; try again",
        ))
    }

    async fn create_once(
        &self,
        request: &WriteRequest,
        name_source: NameSource,
        new: Value,
    ) -> Result<WriteResult, WriteError> {
        let guards = namespace::guard(self, request)?;
        let mut attempt = Attempt::begin(self, request, interception::Operation::Create).await?;
        attempt.guards.extend(guards);

        if attempt
            .custom
            .as_ref()
            .is_some_and(|custom| custom.installed.definition.is_terminating)
        {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(ApiError::forbidden(request.kind, &request.name, why).into());
        }

        if let Err(duplicate) = self.check_name_unused(request, &attempt, &request.name) {
            if attempt.custom.is_none() && !has_revision(request, &new) {
                return Err(duplicate.into());
            }

            // As in Kubernetes, the other errors of a duplicate take precedence.
            let new = self.mutate(request, &attempt, None, name_source, new).await?;
            self.check(request, &attempt, None, &new).await?;
            if has_revision(request, &new) {
                self.review(request, &attempt, None, &new).await?;
                self.charge_quotas(request, None, &new).await?;
                return Err(revision_on_create_error().into());
            }

            return Err(duplicate.into());
        }

        let new = self.mutate(request, &attempt, None, name_source, new).await?;
        let name = object::meta_text(&new, "name");
        if name == request.name {
            return self.finish(request, attempt, None, new).await;
        }

        // Only a webhook changes the name, so no lock is held.
        let renamed = WriteRequest {
            name: name.to_string(),
            ..request.clone()
        };
        attempt.key = self.key(request.kind, &request.namespace, &renamed.name);
        self.check_name_unused(request, &attempt, &renamed.name)?;
        self.finish(&renamed, attempt, None, new).await
    }

    /// Fails if an object is stored under the key of the attempt.
    fn check_name_unused(
        &self,
        request: &WriteRequest,
        attempt: &Attempt<'_>,
        name: &str,
    ) -> Result<(), ApiError> {
        let Some(entry) = self.store.get(&attempt.key) else {
            return Ok(());
        };

        let mut error = ApiError::already_exists(request.kind, name);
        if object::parse(&entry).is_ok_and(|old| object::is_terminating(&old)) {
            error.message.insert_str(0, "object is being deleted: ");
        }
        Err(error)
    }
}
