//! Responses in YAML. Strings that YAML 1.1 would parse as another type, such as `on` and dates, are quoted.

use std::pin::pin;

use axum::body::to_bytes;
use axum::response::{IntoResponse as _, Response};
use http::HeaderValue;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use serde_json::Value;
use serde_saphyr::SerializerOptions;
use svcnet_api::ApiError;

use super::ErrorResponse;
use super::response::JSON;
use crate::budget::Allowance;

pub(crate) const MEDIA_TYPE: &str = "application/yaml";

/// Indentation makes a deeply nested document up to a hundred times longer. Beyond this factor it is written
/// in YAML's flow style, which is JSON.
pub(crate) const GROWTH_MAX: usize = 4;
/// Shorter documents that are not items of a list may grow by any factor.
const SHORT_BYTES: usize = 64 << 10;

/// Converts a JSON response to YAML. Responses without an allowance are short errors or health checks.
pub(super) async fn convert(response: Response, allowance: Option<&Allowance>) -> Response {
    let headers = response.headers();
    if headers.get(CONTENT_TYPE).is_none_or(|t| t != JSON) || headers.contains_key(CONTENT_ENCODING) {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let json = to_bytes(body, usize::MAX).await.unwrap_or_default();

    let converted = match allowance {
        Some(allowance) => convert_within_budget(allowance, &json).await,
        None => Ok(from_json(&json)),
    };
    let body = match converted {
        Ok(Some(yaml)) => yaml.into(),
        Ok(None) => return Response::from_parts(head, json.into()),
        // The request may have been a write, so it must not fail now. JSON is YAML too.
        Err(_) if head.status.is_success() => json.into(),
        Err(error) => return ErrorResponse(error).into_response(),
    };
    head.headers
        .insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    Response::from_parts(head, body)
}

async fn convert_within_budget(allowance: &Allowance, json: &[u8]) -> Result<Option<String>, ApiError> {
    let job = allowance.job();
    job.run(pin!(async {
        job.prepare_read(json).await?;
        Ok(from_json(json))
    }))
    .await
}

fn from_json(json: &[u8]) -> Option<String> {
    let value: Value = serde_json::from_slice(json).ok()?;
    let yaml = to_block_style(&value);
    if yaml.len() > SHORT_BYTES.max(json.len() * GROWTH_MAX) {
        return Some(format!("{value}\n"));
    }
    Some(yaml)
}

/// One item of a sequence at the top level.
pub(crate) fn list_item(item: Value) -> String {
    let list = Value::Array(vec![item]);
    let yaml = to_block_style(&list);
    let json = list[0].to_string();
    if yaml.len() > json.len() * GROWTH_MAX {
        return format!("- {json}\n");
    }
    yaml
}

/// A document in block style, which ends with a line break.
pub(crate) fn to_block_style(value: &Value) -> String {
    let mut options = SerializerOptions::default();
    // Go's decoder refuses block scalars that begin with a tab.
    options.prefer_block_scalars = false;
    serde_saphyr::to_string_with_options(value, options).unwrap_or_else(|_| match value {
        Value::Array(items) => items.iter().map(|item| format!("- {item}\n")).collect(),
        other => format!("{other}\n"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn items_form_a_list_and_deep_ones_stay_short() {
        let mut deep = json!(vec![0; 5000]);
        for _ in 0..30 {
            deep = json!({"a": deep});
        }
        let items = [
            json!({"on": "on", "text": "a\nb", "list": [{"x": 1}]}),
            deep,
            json!({}),
        ];

        let text: String = items.iter().cloned().map(list_item).collect();
        assert!(text.len() < 20_000, "{}", text.len());
        let list: Value = serde_saphyr::from_str(&format!("items:\n{text}")).unwrap();
        assert_eq!(list, json!({"items": items}));
    }
}
