//! The routes with which a node requests and deletes its test pod.

use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;
use svcnet_api::ApiError;

use super::{audit, forbidden, read_json};
use crate::auth::Caller;
use crate::http::{AuditTrail, ErrorResponse, response};
use crate::server::Server;
use crate::test_pod;

pub(super) const PATH: &str = "/svcnet/v1/test-pod";
/// The limit of image names in OCI registries.
const IMAGE_LEN_MAX: usize = 255;

#[derive(Debug, Deserialize)]
struct TestRequest {
    /// An image whose entry point serves HTTP with the arguments `serve PORT`.
    image: String,
}

pub(super) async fn ensure(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let node = node_of(&caller, "post")?;
    audit(&trail, "create", "testpods", node);
    let TestRequest { image } = read_json(request, "request for a test pod").await?;
    if image.len() > IMAGE_LEN_MAX {
        return Err(
            ApiError::bad_request(format!("image: must have at most {IMAGE_LEN_MAX} characters")).into(),
        );
    }

    let state = test_pod::ensure(&server.registry, node, &image).await?;
    Ok(response::json(200, &state))
}

pub(super) async fn remove(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Extension(trail): Extension<AuditTrail>,
) -> Result<Response, ErrorResponse> {
    let node = node_of(&caller, "delete")?;
    audit(&trail, "delete", "testpods", node);
    test_pod::remove(&server.registry, node).await?;
    Ok(response::json(200, &json!({})))
}

fn node_of<'a>(caller: &'a Caller, method: &str) -> Result<&'a str, ApiError> {
    caller.user.node().ok_or_else(|| forbidden(caller, method, PATH))
}
