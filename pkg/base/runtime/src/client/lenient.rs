//! Decodes everything that an API server can store.
//!
//! Go's decoder accepts more than the Rust types do: null for any value, a condition without a time, and the
//! last day of the year 9999. An object that fails to decode is normalized as Go would decode it, and then
//! decoded again. Valid objects cost nothing extra.

use std::future::Future;

use jiff::Timestamp;
use kube::Api;
use kube::api::{GetParams, ListParams, ObjectList};
use kube::core::Request;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use crate::client::nesting::limit_nesting;
use crate::client::partial_metadata::PartialMetadata;

/// The placeholder for Go's zero time, which is encoded as null.
const TIME_UNKNOWN: &str = "1970-01-01T00:00:00Z";
/// The last whole second of [`Timestamp`], about a day before the last one of RFC 3339.
const TIME_MAX: &str = "9999-12-30T22:00:00Z";
/// Maps with keys and values that users choose. Go reads a null value as an empty string.
const STRING_MAPS: [&str; 5] = ["annotations", "data", "labels", "matchLabels", "nodeSelector"];

/// Like `serde_json::from_str`, for an object of the API or a part of one.
pub fn from_str<K: DeserializeOwned>(json: &str) -> serde_json::Result<K> {
    decode(json, |json| serde_json::from_str(json))
}

/// Calls `strict` with `json`, and again with its normalized form if that fails.
pub fn decode<T>(json: &str, strict: impl Fn(&str) -> serde_json::Result<T>) -> serde_json::Result<T> {
    if let Ok(decoded) = strict(json) {
        return Ok(decoded);
    }

    let value: Value = serde_json::from_str(json)?;
    strict(&normalized(value).to_string())
}

/// Sends a request whose response is one object.
pub async fn request<K: DeserializeOwned>(
    client: &kube::Client,
    request: Result<http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<K, kube::Error> {
    let request = request.map_err(kube::Error::BuildRequest)?;
    let text = client.request_text(request).await?;
    from_str(&text).map_err(kube::Error::SerdeError)
}

/// Reads that use the lenient decoder.
pub trait Lenient<K: Clone> {
    /// Like `Api::list`, but one object cannot fail the list: an undecodable one is logged and left out.
    /// Callers must therefore not delete anything because the list lacks it.
    fn list_leniently(
        &self,
        params: &ListParams,
    ) -> impl Future<Output = Result<ObjectList<K>, kube::Error>> + Send;

    /// Like `Api::get_opt`.
    fn get_leniently(&self, name: &str) -> impl Future<Output = Result<Option<K>, kube::Error>> + Send;
}

impl<K: kube::Resource + Clone + DeserializeOwned> Lenient<K> for Api<K> {
    fn list_leniently(
        &self,
        params: &ListParams,
    ) -> impl Future<Output = Result<ObjectList<K>, kube::Error>> + Send {
        let request = list_request(self.resource_url(), params);
        let client = self.clone().into_client();
        async move {
            let request = request?;
            let text = client.request_text(request).await?;
            list_from_str(&text).map_err(kube::Error::SerdeError)
        }
    }

    fn get_leniently(&self, name: &str) -> impl Future<Output = Result<Option<K>, kube::Error>> + Send {
        let get = Request::new(self.resource_url()).get(name, &GetParams::default());
        let client = self.clone().into_client();
        async move {
            match request(&client, get).await {
                Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
                object => object.map(Some),
            }
        }
    }
}

/// Requests the list at `path`, for [`list_from_str`].
pub async fn list_text(
    client: &kube::Client,
    path: &str,
    params: &ListParams,
) -> Result<String, kube::Error> {
    let request = list_request(path, params)?;
    client.request_text(request).await
}

fn list_request(path: &str, params: &ListParams) -> Result<http::Request<Vec<u8>>, kube::Error> {
    let mut request = Request::new(path)
        .list(params)
        .map_err(kube::Error::BuildRequest)?;
    // The transport recognizes lists by this verb.
    request.extensions_mut().insert("list");
    Ok(request)
}

/// Decodes a list. An undecodable object is logged and left out.
pub fn list_from_str<K: Clone + DeserializeOwned>(json: &str) -> serde_json::Result<ObjectList<K>> {
    if let Ok(list) = serde_json::from_str(json) {
        return Ok(list);
    }

    let list: ObjectList<Value> = serde_json::from_str(json)?;
    let mut items = Vec::new();
    for item in &list.items {
        match from_str(&item.to_string()) {
            Ok(object) => items.push(object),
            Err(error) => log_skipped(&list.types.kind, item, &error),
        }
    }

    Ok(ObjectList {
        types: list.types,
        metadata: list.metadata,
        items,
    })
}

fn log_skipped(list_kind: &str, object: &Value, error: &serde_json::Error) {
    let metadata = PartialMetadata::of(object);
    tracing::warn!(
        object.kind = list_kind.trim_end_matches("List"),
        object.ns = metadata.namespace.as_deref(),
        object.name = metadata.name.as_deref(),
        reason = %error,
        "cannot decode an object, skipping it"
    );
}

/// Replaces the values that only Go can decode.
pub fn normalized(mut value: Value) -> Value {
    normalize(&mut value);
    value
}

fn normalize(value: &mut Value) {
    match value {
        Value::String(text) if is_after_time_max(text) => *text = TIME_MAX.to_string(),
        Value::Array(items) => normalize_items(items),
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            for (name, field) in fields {
                match field {
                    Value::Object(entries) if STRING_MAPS.contains(&name.as_str()) => {
                        for entry in entries.values_mut().filter(|entry| entry.is_null()) {
                            *entry = "".into();
                        }
                    }
                    Value::Array(conditions) if name == "conditions" => normalize_conditions(conditions),
                    _ => normalize(field),
                }
            }
        }
        _ => {}
    }
}

fn normalize_items(items: &mut Vec<Value>) {
    items.retain(|item| !item.is_null());
    items.iter_mut().for_each(normalize);
}

/// `metav1.Condition` requires the time, but the API server does not validate the conditions of most kinds.
fn normalize_conditions(conditions: &mut Vec<Value>) {
    normalize_items(conditions);
    for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
        condition
            .entry("lastTransitionTime")
            .or_insert(TIME_UNKNOWN.into());
    }
}

fn is_after_time_max(text: &str) -> bool {
    text.starts_with("9999-12-3") && text.get(10..11) == Some("T") && text.parse::<Timestamp>().is_err()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;

    use super::*;

    #[test]
    fn services_decode_with_everything_that_go_accepts() {
        let late = "9999-12-31T23:59:59Z";
        let conditions = json!([
            {"type": "Missing"},
            {"type": "Null", "lastTransitionTime": null},
            {"type": "Late", "lastTransitionTime": late},
            null,
        ]);
        let json = json!({
            "metadata": {"name": "a", "annotations": {"expires": late, "empty": null}},
            "spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 80, "name": null}]},
            "status": {"conditions": conditions},
        })
        .to_string();
        assert!(serde_json::from_str::<Service>(&json).is_err());

        let service: Service = from_str(&json).unwrap();
        let service = serde_json::to_value(service).unwrap();
        let conditions = service["status"]["conditions"].as_array().unwrap();
        let times: Vec<&Value> = conditions.iter().map(|it| &it["lastTransitionTime"]).collect();
        assert_eq!(times, [TIME_UNKNOWN, TIME_UNKNOWN, TIME_MAX]);
        assert_eq!(service["spec"]["clusterIP"], "10.96.0.7");
        assert_eq!(
            service["metadata"]["annotations"],
            json!({"expires": late, "empty": ""})
        );
    }

    #[test]
    fn an_undecodable_object_does_not_fail_its_list() {
        let json = json!({
            "kind": "ServiceList",
            "apiVersion": "v1",
            "metadata": {"continue": "next"},
            "items": [
                {"metadata": {"name": "valid"}},
                {"metadata": {"name": "undecodable"}, "spec": {"ports": "80"}},
                {"metadata": {"name": "normalized"}, "status": {"conditions": [{"type": "A"}]}},
            ],
        });

        let list = list_from_str::<Service>(&json.to_string()).unwrap();
        let names: Vec<_> = list
            .items
            .iter()
            .filter_map(|it| it.metadata.name.as_deref())
            .collect();
        assert_eq!(names, ["valid", "normalized"]);
        assert_eq!(list.metadata.continue_.as_deref(), Some("next"));
    }
}
