//! Custom resources against kube-apiserver with etcd on the same disk: creates, a list and memory. Also the
//! memory that a folder of CustomResourceDefinitions takes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use http::StatusCode;
use http_body_util::BodyExt;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, CustomResourceDefinitionSpec,
};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

use crate::kube_apiserver::KubeApiserver;
use crate::memory::SETTLE;
use crate::stats::{Spread, ratios, row};
use crate::store::{Server, drain};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/bench.example.com/v1/namespaces/default/widgets";
/// Concurrent writers, each with its own connection.
const CLIENTS: usize = 16;
const LISTS: usize = 5;
/// kube-apiserver delays creates during the first 5 s of a definition.
const WARM_UP: Duration = Duration::from_secs(6);
const SERVED_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Plan {
    /// Rounds; each measures both, one after the other.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Objects to create and list.
    #[arg(long, default_value_t = 10_000)]
    objects: usize,
    /// A folder of YAML or JSON manifests. Measures the memory of svcnet with the CRDs in them.
    #[arg(long, value_name = "FOLDER")]
    crds: Option<PathBuf>,
}

/// One value per round.
#[derive(Default)]
struct Samples {
    creates_per_second: Vec<f64>,
    list_seconds: Vec<f64>,
    resident_mb: Vec<f64>,
}

pub(crate) fn measure(plan: &Plan) -> Result<()> {
    // Both on the disk of the build directory, since /tmp may be a tmpfs.
    let directory = std::env::current_dir()?.join("target");
    std::fs::create_dir_all(&directory)?;
    _ = tempfile::env::override_temp_dir(&directory);

    let definitions = plan.crds.as_deref().map(read_definitions).transpose()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        measure_objects(plan).await?;
        if let Some(definitions) = definitions {
            measure_definitions(plan, &definitions).await?;
        }
        Ok(())
    })
}

async fn measure_objects(plan: &Plan) -> Result<()> {
    let mut ours = Samples::default();
    let mut theirs = Samples::default();
    for _ in 0..plan.runs {
        let server = Server::start().await?;
        let clients = try_join_all((0..CLIENTS).map(|_| server.client())).await?;
        ours.run(&clients, plan.objects).await?;
        ours.resident_mb.push(server.resident_mb()?);
        drop(server);

        let server = KubeApiserver::start().await?;
        let clients = try_join_all((0..CLIENTS).map(|_| server.client())).await?;
        theirs.run(&clients, plan.objects).await?;
        theirs.resident_mb.push(server.resident_mb()?);
    }

    print_comparison(
        &format!("creates of custom resources per second, with defaults and a CEL rule, {CLIENTS} clients"),
        &ours.creates_per_second,
        &theirs.creates_per_second,
        |values| Spread::new(values, 0),
        "1.0",
    );
    print_comparison(
        &format!("listing {} of them", plan.objects),
        &ours.list_seconds,
        &theirs.list_seconds,
        |values| Spread::new(values, 3).unit(" s"),
        "1.0",
    );
    print_comparison(
        "resident memory afterwards",
        &ours.resident_mb,
        &theirs.resident_mb,
        |values| Spread::new(values, 0).unit(" MB"),
        "0.2",
    );
    Ok(())
}

fn print_comparison(what: &str, ours: &[f64], theirs: &[f64], spread: fn(&[f64]) -> Spread<'_>, bar: &str) {
    row(
        &format!("{what}; kube-apiserver with etcd"),
        &spread(ours).to_string(),
        &spread(theirs).to_string(),
        &format!("{} (bar {bar})", Spread::new(&ratios(ours, theirs), 2)),
    );
}

impl Samples {
    async fn run(&mut self, clients: &[Client], objects: usize) -> Result<()> {
        let first = clients.first().context("no clients")?;
        post(first, DEFINITIONS, &definition()).await?;
        wait_until_served(first, WIDGETS).await?;
        tokio::time::sleep(WARM_UP).await;
        // Connect before the measurement starts.
        try_join_all(clients.iter().map(|client| drain(client, WIDGETS))).await?;

        let start_time = Instant::now();
        let writers = clients.iter().cloned().enumerate().map(|(offset, client)| {
            tokio::spawn(async move {
                for number in (offset..objects).step_by(CLIENTS) {
                    post(&client, WIDGETS, &widget(number)).await?;
                }
                anyhow::Ok(())
            })
        });
        try_join_all(writers).await?.into_iter().collect::<Result<()>>()?;
        self.creates_per_second
            .push(objects as f64 / start_time.elapsed().as_secs_f64());

        let start_time = Instant::now();
        for _ in 0..LISTS {
            drain(first, WIDGETS).await?;
        }
        self.list_seconds
            .push(start_time.elapsed().as_secs_f64() / LISTS as f64);

        tokio::time::sleep(SETTLE).await;
        Ok(())
    }
}

fn megabytes(values: &[f64]) -> Spread<'_> {
    Spread::new(values, 1).unit(" MB")
}

/// Uses the definitions as helm and their operators do: it requests the OpenAPI documents, and lists and
/// validates objects of each kind.
async fn measure_definitions(plan: &Plan, definitions: &[Value]) -> Result<()> {
    let mut idle = Vec::new();
    let mut added = Vec::new();
    let mut peak = Vec::new();
    for _ in 0..plan.runs {
        let server = Server::start().await?;
        let client = server.client().await?;
        tokio::time::sleep(SETTLE).await;
        let before = server.resident_mb()?;

        for definition in definitions {
            post(&client, DEFINITIONS, definition).await?;
            let definition: CustomResourceDefinition = serde_json::from_value(definition.clone())?;
            exercise_kind(&client, &definition.spec).await?;
        }

        drain(&client, "/openapi/v3").await?;
        let v2 = http::Request::get("/openapi/v2").header("accept", svcnet_api::schema::V2_PROTOBUF);
        let response = send(&client, v2.body(Body::empty())?).await?;
        ensure!(response.status.is_success(), "no /openapi/v2");

        tokio::time::sleep(SETTLE).await;
        idle.push(before);
        added.push(server.resident_mb()? - before);
        peak.push(server.peak_mb()?);
    }

    let bytes: usize = definitions
        .iter()
        .map(|definition| definition.to_string().len())
        .sum();
    row(
        &format!(
            "resident memory that {} CRDs of {:.1} MB add to the API server; without them; peak",
            definitions.len(),
            bytes as f64 / 1e6
        ),
        &format!(
            "{}; {}; {}",
            megabytes(&added),
            megabytes(&idle),
            megabytes(&peak)
        ),
        "",
        "bar 30 MB",
    );
    Ok(())
}

async fn exercise_kind(client: &Client, spec: &CustomResourceDefinitionSpec) -> Result<()> {
    let namespace = if spec.scope == "Namespaced" {
        "namespaces/default/"
    } else {
        ""
    };

    for version in &spec.versions {
        if !version.storage || !version.served {
            continue;
        }

        let api_version = format!("{}/{}", spec.group, version.name);
        let path = format!("/apis/{api_version}/{namespace}{}", spec.names.plural);
        wait_until_served(client, &path).await?;

        // The server compiles the schema whether or not the object is valid.
        let object = json!({
            "apiVersion": api_version,
            "kind": spec.names.kind,
            "metadata": {"name": "a"},
            "spec": {},
        });
        let request = create_request(&format!("{path}?dryRun=All"), &object)?;
        let Response { status, message } = send(client, request).await?;
        ensure!(
            status == StatusCode::CREATED || status == StatusCode::UNPROCESSABLE_ENTITY,
            "{path}: {status}: {message}"
        );
    }
    Ok(())
}

fn read_definitions(folder: &Path) -> Result<Vec<Value>> {
    let mut definitions = Vec::new();
    for entry in std::fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))? {
        let path = entry?.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        if !matches!(extension, Some("yaml" | "yml" | "json")) {
            continue;
        }

        let text = std::fs::read_to_string(&path)?;
        let objects =
            svcnet_api::manifest::objects(&text).with_context(|| format!("parse {}", path.display()))?;
        for object in objects {
            if object.kind() == "CustomResourceDefinition" {
                definitions.push(object.value);
            }
        }
    }

    ensure!(!definitions.is_empty(), "{} has no CRDs", folder.display());
    Ok(definitions)
}

async fn wait_until_served(client: &Client, path: &str) -> Result<()> {
    let deadline = Instant::now() + SERVED_TIMEOUT;
    while let Err(error) = drain(client, path).await {
        ensure!(Instant::now() < deadline, "{path} is not served: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

fn create_request(path: &str, object: &Value) -> Result<http::Request<Body>> {
    let request = http::Request::post(path).header("content-type", "application/json");
    Ok(request.body(Body::from(object.to_string().into_bytes()))?)
}

async fn post(client: &Client, path: &str, object: &Value) -> Result<()> {
    let Response { status, message } = send(client, create_request(path, object)?).await?;
    ensure!(status == StatusCode::CREATED, "{path}: {status}: {message}");
    Ok(())
}

struct Response {
    status: StatusCode,
    /// The body of an error. Empty after a success.
    message: String,
}

async fn send(client: &Client, request: http::Request<Body>) -> Result<Response> {
    let (head, body) = client.send(request).await?.into_parts();
    let body = body.collect().await?.to_bytes();
    let message: &[u8] = if head.status.is_success() { b"" } else { &body };
    Ok(Response {
        status: head.status,
        message: String::from_utf8_lossy(message).into_owned(),
    })
}

fn definition() -> Value {
    let port = json!({
        "type": "object",
        "required": ["name", "port"],
        "properties": {
            "name": {"type": "string", "pattern": "^[a-z]+$"},
            "port": {"type": "integer", "minimum": 1, "maximum": 65535},
            "protocol": {"type": "string", "enum": ["TCP", "UDP"], "default": "TCP"},
        },
    });
    let spec = json!({
        "type": "object",
        "x-kubernetes-validations": [{"rule": "self.replicas <= self.maxReplicas"}],
        "properties": {
            "replicas": {"type": "integer", "default": 1},
            "maxReplicas": {"type": "integer", "default": 10},
            "hosts": {"type": "array", "items": {"type": "string"}},
            "ports": {
                "type": "array",
                "items": port,
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"],
            },
        },
    });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.bench.example.com"},
        "spec": {
            "group": "bench.example.com",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}},
            }],
        },
    })
}

fn widget(number: usize) -> Value {
    json!({
        "apiVersion": "bench.example.com/v1",
        "kind": "Widget",
        "metadata": {"name": format!("w{number}"), "labels": {"app": "bench"}},
        "spec": {
            "replicas": 3,
            "hosts": [format!("w{number}.example.com"), format!("www.w{number}.example.com")],
            "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}],
        },
    })
}
