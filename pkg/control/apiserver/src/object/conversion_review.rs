//! ConversionReview: the request to a conversion webhook, and the checks of its response
//! (apiextensions-apiserver, pkg/apiserver/conversion).

use serde_json::{Value, json};
use svcnet_api::{FieldError, Fields as _, Kind};

use super::{DEPTH_MAX, nests_deeper};

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "ConversionReview";

#[derive(Debug)]
pub(crate) struct Review<'a> {
    version: &'a str,
    uid: &'a str,
    to: &'a Kind,
}

impl<'a> Review<'a> {
    /// `webhook` is `spec.conversion.webhook` of the definition.
    pub(crate) fn new(webhook: &'a Value, uid: &'a str, to: &'a Kind) -> Result<Self, String> {
        let mut versions = webhook
            .list("conversionReviewVersions")
            .iter()
            .filter_map(Value::as_str);
        let version = versions.find(|version| matches!(*version, "v1" | "v1beta1"));
        let version = version.ok_or("no supported conversion review versions")?;
        Ok(Self { version, uid, to })
    }

    pub(crate) fn request(&self, objects: &[&Value]) -> Vec<u8> {
        // The objects are written from where they are: a copy would take many times the memory of its text.
        let objects = serde_json::to_string(objects).unwrap_or_default();
        let desired = json!(self.to.api_version());
        let request = format!(
            r#"{{"desiredAPIVersion":{desired},"objects":{objects},"uid":"{}"}}"#,
            self.uid
        );
        format!(
            r#"{{"apiVersion":"{GROUP}/{}","kind":"{KIND}","request":{request}}}"#,
            self.version
        )
        .into_bytes()
    }

    /// The converted objects. Of the metadata, a webhook may change only labels and annotations.
    pub(crate) fn converted(&self, originals: &[&Value], body: &[u8]) -> Result<Vec<Value>, String> {
        let mut review: Value = serde_json::from_slice(body).map_err(|error| format!("failed: {error}"))?;
        self.check_response(&review)
            .map_err(|why| format!("failed: {why}"))?;
        let objects = review
            .pointer_mut("/response/convertedObjects")
            .and_then(Value::as_array_mut);
        let mut objects = objects.map(std::mem::take).unwrap_or_default();
        if objects.len() != originals.len() {
            return Err(format!(
                "returned {} objects, expected {}",
                objects.len(),
                originals.len()
            ));
        }

        for (index, (object, original)) in objects.iter_mut().zip(originals).enumerate() {
            self.check_identity(original, object)
                .and_then(|()| self.restore_metadata(original, object))
                .map_err(|why| format!("returned invalid converted object at index {index}: {why}"))?;
        }
        Ok(objects)
    }

    fn check_response(&self, review: &Value) -> Result<(), String> {
        let (response, is_strict) = (&review["response"], self.version == "v1");
        let (version, kind) = (review.text("apiVersion"), review.text("kind"));
        if is_strict && (version.strip_prefix(GROUP), kind) != (Some("/v1"), KIND) {
            return Err(format!(
                "expected webhook response of {GROUP}/v1, Kind={KIND}, got {version}, Kind={kind}"
            ));
        }
        if !response.is_object() {
            return Err("no response provided".to_string());
        }
        if is_strict && response.text("uid") != self.uid {
            return Err(format!(
                "expected response.uid={:?}, got {:?}",
                self.uid,
                response.text("uid")
            ));
        }

        match (
            response["result"].text("status"),
            response["result"].text("message"),
        ) {
            ("Success", _) => Ok(()),
            (status, "") => Err(format!("response.result.status was '{status}', not 'Success'")),
            (_, message) => Err(message.to_string()),
        }
    }

    fn check_identity(&self, original: &Value, object: &Value) -> Result<(), String> {
        let (expected, received) = (self.to.api_version(), object.text("apiVersion"));
        if expected != received {
            return Err(format!(
                "invalid groupVersion (expected {expected}, received {received})"
            ));
        }
        let (expected, received) = (original.text("kind"), object.text("kind"));
        if expected != received {
            return Err(format!("invalid kind (expected {expected}, received {received})"));
        }
        for (field, label) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
            let (expected, received) = (original["metadata"].text(field), object["metadata"].text(field));
            if expected != received {
                return Err(format!("must have the same {label}: {expected} != {received}"));
            }
        }
        if nests_deeper(object, DEPTH_MAX) {
            return Err(format!("it nests deeper than {DEPTH_MAX} levels"));
        }
        Ok(())
    }

    fn restore_metadata(&self, original: &Value, object: &mut Value) -> Result<(), String> {
        let mut returned = std::mem::replace(&mut object["metadata"], original["metadata"].clone());
        let metadata = super::metadata(object);
        for field in ["labels", "annotations"] {
            match returned.get_mut(field).map(Value::take).unwrap_or_default() {
                Value::Null => metadata.remove(field),
                Value::Object(map) if map.values().all(Value::is_string) => {
                    metadata.insert(field.to_string(), map.into())
                }
                _ => return Err(format!("metadata.{field} must be a map of strings")),
            };
        }

        // Objects are converted before they are validated, so only the webhook's changes count.
        if object["metadata"] == original["metadata"] {
            return Ok(());
        }
        let mut errors = self.to.validate(object, None);
        let known = self.to.validate(original, None);
        errors.retain(|error| !known.contains(error));
        if errors.is_empty() {
            Ok(())
        } else {
            Err(FieldError::list(&errors))
        }
    }
}
