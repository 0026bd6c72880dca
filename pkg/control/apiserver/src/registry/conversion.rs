//! Converts objects between the versions of their kind.

use std::time::Duration;

use anyhow::anyhow;
use serde_json::Value;
use svcnet_api::{ApiError, Fields as _, Kind, Reason, registry};
use svcnet_join::extensions::WebhookCaller;
use svcnet_store::Entry;

use super::Registry;
use super::catalog::CustomKind;
use crate::budget::too_many_requests;
use crate::object::conversion_review::Review;
use crate::object::{self, weight};
use crate::outbound::{CallError, Target};

/// The maximum timeout of admission webhooks in Kubernetes. For conversion, it waits as long as for the
/// request.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// The weight of the objects that are parsed, and sent to a webhook, at a time. A batch fits into the pool of
/// the budget, so that a slow webhook does not hold the overflow slot.
const BATCH_WEIGHT: usize = 1 << 20;

/// What a conversion does with the fields that the target version's schema lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnknownFields {
    Prune,
    Keep,
}

impl Registry {
    /// Converts an object of any version of a kind.
    pub(crate) async fn convert(&self, object: Value, to: &'static Kind) -> Result<Value, ApiError> {
        if let Some(custom) = self.catalog.custom(to)? {
            return self.convert_custom(object, &custom).await;
        }

        let from = registry::by_kind(object.text("apiVersion"), object.text("kind")).unwrap_or(to);
        Ok(to.to_served(from.to_stored(object)))
    }

    /// Like [`Registry::convert`], but does not prune a custom resource. A mutation in another version would
    /// otherwise remove the fields that this version lacks.
    pub(super) async fn convert_for_admission(
        &self,
        mut object: Value,
        to: &'static Kind,
    ) -> Result<Value, ApiError> {
        let Some(custom) = self.catalog.custom(to)? else {
            return self.convert(object, to).await;
        };

        self.convert_all(std::slice::from_mut(&mut object), &custom, UnknownFields::Keep)
            .await?;
        Ok(object)
    }

    pub(super) async fn convert_custom(&self, object: Value, to: &CustomKind) -> Result<Value, ApiError> {
        let mut objects = [object];
        self.convert_all(&mut objects, to, UnknownFields::Prune).await?;
        let [object] = objects;
        Ok(object)
    }

    /// Converts a custom resource to the form in which it is stored.
    pub(super) async fn encode(&self, object: Value, from: &CustomKind) -> Result<Value, ApiError> {
        if from.version().storage {
            return Ok(object);
        }
        let Some(storage) = from.installed.storage() else {
            return Ok(object);
        };

        let mut object = self.convert_custom(object, &storage).await?;
        storage.complete(&mut object)?;
        Ok(object)
    }

    /// Converts stored custom resources to a version, with the defaults of the current schema. Objects that
    /// were written in that version under that schema are not parsed. `to` is `None` for a built-in kind.
    pub(crate) async fn serve(&self, to: Option<&CustomKind>, entries: &mut [Entry]) -> Result<(), ApiError> {
        let Some(to) = to else {
            return Ok(());
        };

        let mut outdated: Vec<&mut Entry> =
            entries.iter_mut().filter(|entry| !to.is_current(entry)).collect();
        let job = self.budget.job();
        let mut rest = outdated.as_mut_slice();

        while !rest.is_empty() {
            // The schema may have to be compiled.
            job.offload().await;
            let (count, weight) = first_batch(rest);
            job.reserve_read(weight).await?;

            let (batch, more) = rest.split_at_mut(count);
            rest = more;

            let mut objects = Vec::with_capacity(count);
            for entry in batch.iter() {
                let mut object = object::parse(entry)?;
                to.installed.refresh(&mut object)?;
                objects.push(object);
            }

            self.convert_all(&mut objects, to, UnknownFields::Prune).await?;
            for (entry, object) in batch.iter_mut().zip(objects) {
                entry.value = object.to_string().into();
            }

            job.pace(batch.iter().map(|entry| entry.value.len()).sum()).await;
        }

        Ok(())
    }

    async fn convert_all(
        &self,
        objects: &mut [Value],
        to: &CustomKind,
        unknown_fields: UnknownFields,
    ) -> Result<(), ApiError> {
        let desired = to.kind().api_version();
        let mut others: Vec<&mut Value> = objects
            .iter_mut()
            .filter(|o| o.text("apiVersion") != desired)
            .collect();
        if others.is_empty() {
            return Ok(());
        }

        if let Some(unknown) = others
            .iter()
            .find(|object| to.installed.version_of(object).is_none())
        {
            let version = unknown.text("apiVersion");
            let why = format!("request to convert CR from an invalid group/version: {version}");
            return Err(ApiError::new(Reason::Unknown, why));
        }

        if let Some(webhook) = &to.installed.definition.conversion {
            let originals: Vec<&Value> = others.iter().map(|object| &**object).collect();
            // The call is boxed, so that the futures of requests without a webhook stay small.
            let converted = Box::pin(self.call_converter(webhook, &originals, to)).await?;
            for (object, converted) in others.iter_mut().zip(converted) {
                **object = converted;
            }
        }

        let schema = to.schema()?;
        for object in others {
            object["apiVersion"] = desired.as_str().into();
            if unknown_fields == UnknownFields::Prune {
                schema.prune(object);
            }
        }
        Ok(())
    }

    async fn call_converter(
        &self,
        webhook: &Value,
        originals: &[&Value],
        to: &CustomKind,
    ) -> Result<Vec<Value>, ApiError> {
        let uid = uuid::Uuid::new_v4().to_string();
        let call = async {
            let Some(review) = Review::new(webhook, &uid, to.kind()) else {
                return Err(CallError::Failed(
                    "no supported conversion review versions".to_string(),
                ));
            };

            let target = Target::parse(&webhook["clientConfig"])?;
            let request = review.request(originals);
            let body = self
                .outbound
                .exchange(&self.budget, &target, request, WEBHOOK_TIMEOUT)
                .await?;
            Ok((review, body))
        };

        let converted = match call.await {
            Ok((review, body)) => review.converted(originals, &body),
            Err(CallError::Failed(why)) => Err(anyhow!("failed: {why}")),
            Err(_) => return Err(too_many_requests()),
        };

        let caller = WebhookCaller::Conversion {
            definition: to.installed.definition.name.clone(),
        };
        let failure = converted.as_ref().err().map(ToString::to_string);
        self.outbound.record(&caller, failure.as_deref());

        converted.map_err(|why| {
            let from = originals.first().map_or("", |object| object.text("apiVersion"));
            let why = format!("conversion webhook for {from}, Kind={} {why}", to.kind().kind);
            ApiError::new(Reason::Unknown, why)
        })
    }
}

/// The number and the weight of the objects in the first batch. It has at least one.
fn first_batch(entries: &[&mut Entry]) -> (usize, usize) {
    let mut total = 0;
    for (index, entry) in entries.iter().enumerate() {
        let weight = weight::of_json(&entry.value, usize::MAX);
        if index > 0 && total + weight > BATCH_WEIGHT {
            return (index, total);
        }
        total += weight;
    }

    (entries.len(), total)
}
