//! Detects whether the API server stores the `retry` field of HTTPRoutes. The CustomResourceDefinitions of
//! the standard channel drop it.
//!
//! The source is the OpenAPI document, which every authenticated client may read. Its URL contains a hash, so
//! the document itself is only fetched after a change.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

const GROUP_VERSION: &str = "apis/gateway.networking.k8s.io/v1";
const ROUTE_SCHEMA: &str = "io.k8s.networking.gateway.v1.HTTPRoute";
/// This is shorter than the periodic sync interval, so that every periodic sync checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct RetrySupport {
    detection: Option<Detection>,
    last_check: Option<Instant>,
}

/// The result for one version of the OpenAPI document.
struct Detection {
    url: String,
    has_retry: bool,
}

/// The list of OpenAPI documents, by group and version.
#[derive(Deserialize)]
struct Discovery {
    #[serde(default)]
    paths: HashMap<String, DocumentLink>,
}

#[derive(Deserialize)]
struct DocumentLink {
    #[serde(rename = "serverRelativeURL")]
    url: Option<String>,
}

#[derive(Deserialize)]
struct Document {
    components: Components,
}

#[derive(Deserialize)]
struct Components {
    schemas: HashMap<String, Schema>,
}

#[derive(Deserialize)]
struct Schema {
    #[serde(default)]
    properties: HashMap<String, Schema>,
    items: Option<Box<Schema>>,
}

impl RetrySupport {
    /// Whether the field is supported; `None` while unknown.
    pub(crate) fn get(&self) -> Option<bool> {
        self.detection.as_ref().map(|detection| detection.has_retry)
    }

    /// Reads the schema again, unless that was done recently. A failure keeps the last result.
    pub(crate) async fn refresh(&mut self, client: &kube::Client) {
        if self
            .last_check
            .is_some_and(|last_check| last_check.elapsed() < CHECK_INTERVAL)
        {
            return;
        }

        self.last_check = Some(Instant::now());
        let read = timeout(TIMEOUT, self.read(client)).await;
        if let Err(error) = read.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::debug!(%error, "cannot read the schema of HTTPRoute");
        }
    }

    async fn read(&mut self, client: &kube::Client) -> anyhow::Result<()> {
        let discovery: Discovery = get(client, "/openapi/v3").await?;
        let url = discovery
            .paths
            .get(GROUP_VERSION)
            .and_then(|link| link.url.as_deref())
            .context("the Gateway API is not published")?;
        if self
            .detection
            .as_ref()
            .is_some_and(|detection| detection.url == url)
        {
            return Ok(());
        }

        let document: Document = get(client, url).await?;
        let rule = document
            .components
            .schemas
            .get(ROUTE_SCHEMA)
            .and_then(|route| route.properties.get("spec")?.properties.get("rules"))
            .and_then(|rules| rules.items.as_ref())
            .context("it is not published")?;
        let has_retry = rule.properties.contains_key("retry");

        self.detection = Some(Detection {
            url: url.to_string(),
            has_retry,
        });
        Ok(())
    }
}

async fn get<T: DeserializeOwned>(client: &kube::Client, url: &str) -> anyhow::Result<T> {
    let request = http::Request::get(url)
        .header(http::header::ACCEPT, "application/json")
        .body(Vec::new())?;
    let text = client.request_text(request).await?;
    Ok(serde_json::from_str(&text)?)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::json;

    use super::*;

    /// A server whose HTTPRoutes have rules with this field.
    fn server(field: &'static str) -> kube::Client {
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let body = if request.uri().path() == "/openapi/v3" {
                json!({
                    "paths": {
                        GROUP_VERSION: {
                            "serverRelativeURL": format!("/openapi/v3/{GROUP_VERSION}?hash={field}"),
                        },
                    },
                })
            } else {
                let rules = json!({"items": {"properties": {field: {"type": "object"}}}});
                let route = json!({"properties": {"spec": {"properties": {"rules": rules}}}});
                json!({"components": {"schemas": {ROUTE_SCHEMA: route}}})
            };
            async move { Ok::<_, Infallible>(http::Response::new(Body::from(body.to_string().into_bytes()))) }
        });
        kube::Client::new(service, "d")
    }

    #[tokio::test]
    async fn support_follows_the_schema_of_the_server() {
        let mut support = RetrySupport::default();
        assert_eq!(support.get(), None);

        for (field, expected) in [("timeouts", false), ("retry", true)] {
            support.read(&server(field)).await.unwrap();
            assert_eq!(support.get(), Some(expected));
        }
    }
}
