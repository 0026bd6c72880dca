//! ConversionReview: the request to a conversion webhook, and the checks of its response
//! (apiextensions-apiserver, pkg/apiserver/conversion).

use anyhow::{anyhow, bail};
use serde_json::{Value, json};
use svcnet_api::{FieldError, Fields as _, Kind};

use super::{DEPTH_MAX, nests_deeper};

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "ConversionReview";

#[derive(Debug)]
pub struct Review<'a> {
    version: Version,
    uid: &'a str,
    target: &'a Kind,
}

/// The API version of a review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    V1,
    V1Beta1,
}

impl Version {
    fn from_name(name: &str) -> Option<Self> {
        [Self::V1, Self::V1Beta1]
            .into_iter()
            .find(|version| version.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V1Beta1 => "v1beta1",
        }
    }
}

impl<'a> Review<'a> {
    /// `webhook` is `spec.conversion.webhook` of the definition.
    ///
    /// Returns `None` if the webhook supports no known version of the review.
    pub fn new(webhook: &'a Value, uid: &'a str, target: &'a Kind) -> Option<Self> {
        let version = webhook
            .list("conversionReviewVersions")
            .iter()
            .filter_map(Value::as_str)
            .find_map(Version::from_name)?;
        Some(Self { version, uid, target })
    }

    pub fn request(&self, objects: &[&Value]) -> Vec<u8> {
        // Serialize the objects by reference: a copy of a `Value` takes many times the memory of its text.
        let objects = serde_json::to_string(objects).unwrap_or_default();
        let desired = json!(self.target.api_version());
        let request = format!(
            r#"{{"desiredAPIVersion":{desired},"objects":{objects},"uid":"{}"}}"#,
            self.uid
        );

        format!(
            r#"{{"apiVersion":"{GROUP}/{}","kind":"{KIND}","request":{request}}}"#,
            self.version.name()
        )
        .into_bytes()
    }

    /// The converted objects. Of the metadata, a webhook may change only labels and annotations.
    pub fn converted(&self, originals: &[&Value], body: &[u8]) -> anyhow::Result<Vec<Value>> {
        let mut review: Value = serde_json::from_slice(body).map_err(|error| anyhow!("failed: {error}"))?;
        self.check_response(&review)
            .map_err(|error| anyhow!("failed: {error}"))?;

        let mut objects = review
            .pointer_mut("/response/convertedObjects")
            .and_then(Value::as_array_mut)
            .map(std::mem::take)
            .unwrap_or_default();
        if objects.len() != originals.len() {
            bail!("returned {} objects, expected {}", objects.len(), originals.len());
        }

        for (index, (object, original)) in objects.iter_mut().zip(originals).enumerate() {
            self.check_identity(original, object)
                .and_then(|()| self.restore_metadata(original, object))
                .map_err(|error| anyhow!("returned invalid converted object at index {index}: {error}"))?;
        }

        Ok(objects)
    }

    fn check_response(&self, review: &Value) -> anyhow::Result<()> {
        let is_strict = self.version == Version::V1;
        let version = review.text("apiVersion");
        let kind = review.text("kind");
        if is_strict && (version.strip_prefix(GROUP) != Some("/v1") || kind != KIND) {
            bail!("expected webhook response of {GROUP}/v1, Kind={KIND}, got {version}, Kind={kind}");
        }

        let response = &review["response"];
        if !response.is_object() {
            bail!("no response provided");
        }
        if is_strict && response.text("uid") != self.uid {
            bail!(
                "expected response.uid={:?}, got {:?}",
                self.uid,
                response.text("uid")
            );
        }

        let result = &response["result"];
        match (result.text("status"), result.text("message")) {
            ("Success", _) => Ok(()),
            (status, "") => bail!("response.result.status was '{status}', not 'Success'"),
            (_, message) => bail!("{message}"),
        }
    }

    fn check_identity(&self, original: &Value, object: &Value) -> anyhow::Result<()> {
        let expected = self.target.api_version();
        let received = object.text("apiVersion");
        if expected != received {
            bail!("invalid groupVersion (expected {expected}, received {received})");
        }

        let expected = original.text("kind");
        let received = object.text("kind");
        if expected != received {
            bail!("invalid kind (expected {expected}, received {received})");
        }

        for (field, label) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
            let expected = original["metadata"].text(field);
            let received = object["metadata"].text(field);
            if expected != received {
                bail!("must have the same {label}: {expected} != {received}");
            }
        }

        if nests_deeper(object, DEPTH_MAX) {
            bail!("it nests deeper than {DEPTH_MAX} levels");
        }
        Ok(())
    }

    fn restore_metadata(&self, original: &Value, object: &mut Value) -> anyhow::Result<()> {
        let mut returned = std::mem::replace(&mut object["metadata"], original["metadata"].clone());
        let metadata = super::metadata(object);
        for field in ["labels", "annotations"] {
            match returned.get_mut(field).map(Value::take).unwrap_or_default() {
                Value::Null => metadata.remove(field),
                Value::Object(map) if map.values().all(Value::is_string) => {
                    metadata.insert(field.to_string(), map.into())
                }
                _ => bail!("metadata.{field} must be a map of strings"),
            };
        }

        // Objects are converted before they are validated, so only the webhook's changes count.
        if object["metadata"] == original["metadata"] {
            return Ok(());
        }

        let mut errors = self.target.validate(object, None);
        let existing_errors = self.target.validate(original, None);
        errors.retain(|error| !existing_errors.contains(error));
        if !errors.is_empty() {
            bail!(FieldError::list(&errors));
        }
        Ok(())
    }
}
