//! Probes a remote APIService, and maintains its condition `Available` with the reasons of kube-aggregator
//! (pkg/controllers/status/remote).
//!
//! Each server routes by its own probes. It writes the condition only after a probe, so servers that disagree
//! do not overwrite each other in a loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use axum::body::Body;
use futures::FutureExt as _;
use futures::future::select_ok;
use http::Request;
use http::header::ACCEPT;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::wellknown::LABEL_SERVICE_NAME;
use svcnet_api::{ApiError, Fields as _, Kind};
use svcnet_runtime::backoff::Backoff;
use tokio::time::{sleep, timeout};

use super::condition::{Reason, available, with_condition};
use super::local::api_services;
use super::remote::{Remote, set_identity};
use super::resource::{Resource, VALUES_MAX};
use crate::object::{self, Subresource, Verb};
use crate::outbound::document;
use crate::outbound::forward::Reuse;
use crate::reconcile::{is_race, next_change};
use crate::registry::{Registry, WriteRequest};

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The first delay after a failed probe. It grows to [`PROBE_INTERVAL`].
const RETRY_MIN: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Requests per probe, of which one must succeed: a single dead endpoint does not make the API unavailable.
const ATTEMPTS: u32 = 3;
/// The delay between the starts of the attempts.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Minimum interval between checks of the Service, because a change of any Service wakes the task.
const PASS_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum size of a discovery document or OpenAPI index, in bytes.
const DOCUMENT_MAX: usize = 1 << 20;
/// Maximum number of resources of one group version.
const RESOURCES_MAX: usize = 1000;

#[derive(Debug, PartialEq, Eq)]
struct Unavailable {
    reason: Reason,
    message: String,
}

impl Unavailable {
    fn new(reason: Reason, message: String) -> Self {
        Self { reason, message }
    }
}

#[derive(Deserialize)]
struct OpenApiIndex {
    paths: BTreeMap<String, OpenApiPath>,
}

#[derive(Deserialize)]
struct OpenApiPath {
    #[serde(rename = "serverRelativeURL")]
    url: Option<String>,
}

/// Probes the APIService and updates its condition until the future is dropped.
pub(super) async fn run(registry: Arc<Registry>, remote: Arc<Remote>) {
    let name = remote.api.name();
    let mut backoff = Backoff::new(RETRY_MIN, PROBE_INTERVAL);
    let mut logged = None;

    loop {
        let checked = check_objects(&registry, &remote);
        let probed = match &checked {
            Ok(()) => Some(probe(&registry, &remote).await),
            Err(_) => None,
        };

        if !matches!(probed, Some(Ok(()))) {
            let mut observed = remote.lock();
            observed.is_available = false;
            observed.is_current = false;
        }

        let outcome = probed.as_ref().unwrap_or(&checked);
        let failure = outcome.as_ref().err();
        let reason = failure.map(|failure| failure.reason);
        if logged != reason {
            logged = reason;
            match failure {
                Some(why) => tracing::warn!(
                    object.name = name,
                    reason = why.message,
                    "an APIService is unavailable"
                ),
                None => tracing::info!(object.name = name, "an APIService is available"),
            }
        }

        let written = write_condition(&registry, &remote, failure).await;
        if let Err(error) = &written
            && !is_race(error)
            && backoff.should_log(&error.message)
        {
            tracing::warn!(object.name = name, reason = %error, "cannot update the status of an APIService");
        }

        let delay = if written.is_err() || matches!(probed, Some(Err(_))) {
            backoff.next_delay()
        } else {
            backoff.reset();
            PROBE_INTERVAL
        };
        let outdated = wait_until_outdated(&registry, &remote, &checked, written.is_ok());
        _ = timeout(delay, outdated).await;
    }
}

fn services() -> Option<&'static Kind> {
    by_resource("", "v1", "services")
}

fn slices() -> Option<&'static Kind> {
    by_resource("discovery.k8s.io", "v1", "endpointslices")
}

/// Waits until the result of [`check_objects`] changes, or a user removes the condition that was written.
async fn wait_until_outdated(
    registry: &Registry,
    remote: &Remote,
    checked: &Result<(), Unavailable>,
    is_written: bool,
) {
    loop {
        sleep(PASS_INTERVAL).await;
        let changed = next_change(registry, &[services(), slices(), api_services()]);
        let stored = get(registry, api_services(), "", &remote.api.name());
        let is_removed = is_written && stored.is_some_and(|stored| available(&stored).is_none());

        if is_removed || check_objects(registry, remote) != *checked {
            return;
        }
        changed.await;
    }
}

fn get(registry: &Registry, kind: Option<&Kind>, namespace: &str, name: &str) -> Option<Value> {
    let kind = kind?;
    let entry = registry.get(kind, namespace, name)?;
    object::parse(&entry).ok()
}

/// Checks the Service and its EndpointSlices, without sending a request to the backend.
fn check_objects(registry: &Registry, remote: &Remote) -> Result<(), Unavailable> {
    if remote.is_ignored {
        let message = format!(
            "the API group {:?} is built in and cannot be delegated",
            remote.api.group
        );
        return Err(Unavailable::new(Reason::BuiltInGroup, message));
    }

    let description = format!("service/{} in {:?}", remote.service, remote.namespace);
    let Some(service) = get(registry, services(), &remote.namespace, &remote.service) else {
        return Err(Unavailable::new(
            Reason::ServiceNotFound,
            format!("{description} is not present"),
        ));
    };
    if service["spec"]["type"] != "ClusterIP" {
        return Ok(());
    }

    let ports = service["spec"].list("ports");
    let Some(port) = ports.iter().find(|port| port["port"] == remote.port) else {
        let message = format!("{description} is not listening on port {}", remote.port);
        return Err(Unavailable::new(Reason::ServicePortError, message));
    };

    let mut slices = registry
        .objects(slices(), Some(&remote.namespace))
        .filter(|slice| slice["metadata"]["labels"][LABEL_SERVICE_NAME] == remote.service)
        .peekable();
    if slices.peek().is_none() {
        let message = format!("cannot find endpointslices for {description}");
        return Err(Unavailable::new(Reason::EndpointsNotFound, message));
    }

    let name = port.text("name");
    if !slices.any(|slice| has_ready_port(&slice, name)) {
        let message = format!("endpointslices for {description} have no addresses with port name {name:?}");
        return Err(Unavailable::new(Reason::MissingEndpoints, message));
    }

    Ok(())
}

fn has_ready_port(slice: &Value, port_name: &str) -> bool {
    let has_ready_endpoint = slice
        .list("endpoints")
        .iter()
        .any(|endpoint| endpoint["conditions"]["ready"] != false);
    has_ready_endpoint
        && slice
            .list("ports")
            .iter()
            .any(|port| port.text("name") == port_name && port.has("port"))
}

/// Requests the backend's discovery document and OpenAPI index, and records them.
async fn probe(registry: &Registry, remote: &Remote) -> Result<(), Unavailable> {
    let path = format!("/{}", remote.api.path());
    let attempts = (0..ATTEMPTS).map(|number| attempt(registry, remote, &path, number).boxed());
    let (body, _) = select_ok(attempts).await.map_err(|why| Unavailable {
        reason: Reason::FailedDiscoveryCheck,
        message: format!(
            "failing or missing response from https://{}{path}: {why}",
            remote.host()
        ),
    })?;

    let resources = Resource::parse_list(&body).filter(|resources| resources.len() <= RESOURCES_MAX);

    {
        let mut observed = remote.lock();
        observed.is_available = true;
        observed.is_current = resources.is_some();
        if let Some(resources) = resources {
            observed.resources = resources.into();
        }
    }

    if let Ok(index) = fetch(registry, remote, "/openapi/v3", Reuse::Allowed).await {
        remote.lock().openapi_hash = openapi_hash(&index, &remote.api.path());
    }
    Ok(())
}

async fn attempt(registry: &Registry, remote: &Remote, path: &str, number: u32) -> anyhow::Result<Vec<u8>> {
    sleep(ATTEMPT_DELAY * number).await;

    // All idle connections may be to the dead endpoint.
    let reuse = if number == 0 { Reuse::Allowed } else { Reuse::Never };
    fetch(registry, remote, path, reuse).await
}

fn openapi_hash(index: &[u8], path: &str) -> Option<String> {
    let index: OpenApiIndex = document::decode(index, VALUES_MAX).ok()?;
    let url = index.paths.get(path)?.url.as_ref()?;
    let hash = url.split_once("hash=").map_or("", |(_, hash)| hash);
    Some(
        hash.chars()
            .take_while(char::is_ascii_alphanumeric)
            .take(128)
            .collect(),
    )
}

async fn fetch(registry: &Registry, remote: &Remote, path: &str, reuse: Reuse) -> anyhow::Result<Vec<u8>> {
    let mut request = Request::get(path)
        .header(ACCEPT, "application/json")
        .body(Body::empty())?;
    let user = json!({"username": "system:kube-aggregator", "groups": ["system:masters"]});
    set_identity(request.headers_mut(), &user).map_err(|error| anyhow!(error.message))?;

    let exchange = async {
        let response = remote.send(registry, request, reuse).await?;
        if !response.status().is_success() {
            let code = response.status().as_u16();
            bail!("bad status from https://{}{path}: {code}", remote.host());
        }
        Ok(document::read(Body::new(response.into_body()), DOCUMENT_MAX).await?)
    };

    match timeout(PROBE_TIMEOUT, exchange).await {
        Ok(result) => result,
        Err(_) => bail!("no response within {} s", PROBE_TIMEOUT.as_secs()),
    }
}

async fn write_condition(
    registry: &Registry,
    remote: &Remote,
    failure: Option<&Unavailable>,
) -> Result<(), ApiError> {
    let Some(kind) = api_services() else {
        return Ok(());
    };
    let (reason, message) = match failure {
        Some(failure) => (failure.reason, failure.message.as_str()),
        None => (Reason::Passed, "all checks passed"),
    };

    let request = WriteRequest {
        subresource: Subresource::Status,
        ..WriteRequest::internal(Verb::Update, kind, "", &remote.api.name())
    };
    registry
        .modify(request, |old| {
            // The probe's result does not apply if the APIService's spec has changed since.
            if !remote.matches_spec(old) {
                return Ok(old.clone());
            }
            Ok(with_condition(old, reason, message))
        })
        .await?;
    Ok(())
}
