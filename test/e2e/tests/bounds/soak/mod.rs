//! What is deleted is freed. Objects of every kind come and go in a lived-in lab, with traffic and scrapes.
//! Afterwards, anonymous memory is within three times its start, and no series names a deleted object.
//!
//! `SVCNET_SOAK_OBJECTS` is the number of objects of each kind. `SVCNET_SOAK_KINDS` selects the scenes with
//! one of its comma-separated kinds.

mod process;
mod scene;
mod traffic;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use serde_json::json;
use svcnet_api::{Fields as _, registry};
use svcnet_e2e::Lab;
use svcnet_e2e::lived_in::Variant;
use svcnet_netlink::netns::NetNs;

use self::process::Process;
use self::scene::{BATCH_LABEL, Instance, NAME_PREFIX, Scene, Script, Template};
use self::traffic::Traffic;
use crate::bounds::client::{Api, Client, JSON, MERGE_PATCH, Request};
use crate::bounds::{block_on, env_number, until};

/// The batches that exist at once have fewer nodes than the lab has pod networks.
const BATCH_SIZE: usize = 50;
const BATCHES_AT_ONCE: usize = 4;
const REQUESTS_PER_BATCH: usize = 10;
const SCRAPE_INTERVAL: Duration = Duration::from_secs(2);
/// The blocks that survive, and those in the caches of threads, keep partly free pages resident.
const GROWTH_FACTOR_MAX: usize = 3;
/// Kinds of which controllers create objects for those of a scene.
const DERIVED_KINDS: [&str; 7] = [
    "ControllerRevision",
    "EndpointSlice",
    "Endpoints",
    "Pod",
    "ReplicaSet",
    "Service",
    "ServiceL2Status",
];
/// How a series can name a deleted object: by its name, its address, or the address that its pool gave it.
const DELETED_OBJECT_MARKERS: [&str; 3] = [NAME_PREFIX, "\"198.18.", "\"198.19."];

struct Soak {
    api: Api,
    processes: Vec<Process>,
    objects: usize,
    started: Instant,
}

impl Soak {
    async fn run(&self, script: &Script) -> Result<()> {
        self.prepare(script).await?;
        let start = self.stable_memory().await?;
        self.report("start")?;

        let kinds = std::env::var("SVCNET_SOAK_KINDS").unwrap_or_default();
        let kinds: Vec<&str> = kinds.split_terminator(',').collect();
        for kind in &kinds {
            ensure!(
                script.scenes.iter().any(|scene| scene.has_kind(kind)),
                "no scene has a {kind}"
            );
        }

        for (number, scene) in script.scenes.iter().enumerate() {
            if kinds.is_empty() || kinds.iter().any(|kind| scene.has_kind(kind)) {
                tokio::select! {
                    result = self.run_scene(number, scene) => result.with_context(|| scene.title())?,
                    result = self.scrape_periodically() => result?,
                }
                self.report(&scene.title())?;
            }
        }

        let all: Vec<&str> = registry::stored_kinds().map(|kind| kind.kind).collect();
        self.wait_until_gone(&all).await?;
        let freed = until("what was deleted is freed", async || {
            self.check_freed(&start).await
        })
        .await;
        self.report("end")?;
        freed
    }

    async fn prepare(&self, script: &Script) -> Result<()> {
        // The lived-in operator is a script, which would slow down each write.
        for plural in ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"] {
            let path = format!("/apis/admissionregistration.k8s.io/v1/{plural}/lived-in");
            self.api.call(&Request::new(Method::DELETE, path)).await?;
        }

        let instance = Instance::new(0, "none", 0);
        for fixture in &script.fixtures {
            // A pod needs the ServiceAccount of its new namespace.
            until("a fixture exists", async || self.create(fixture, &instance).await).await?;
        }
        until("the backend responds", async || {
            Traffic::Service.send(&self.api, "backend").await
        })
        .await?;
        self.scrape().await?;
        Ok(())
    }

    /// The memory of each process, once none has changed by 2 % within a second.
    async fn stable_memory(&self) -> Result<Vec<usize>> {
        until("the memory has settled", async || {
            let before = self.memory()?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let after = self.memory()?;
            let mut pairs = before.iter().zip(&after);
            let is_settled = pairs.all(|(before, after)| before.abs_diff(*after) < before / 50);
            ensure!(is_settled, "{before:?}, then {after:?} KiB");
            Ok(after)
        })
        .await
    }

    fn memory(&self) -> Result<Vec<usize>> {
        self.processes.iter().map(Process::anonymous_kib).collect()
    }

    fn report(&self, what: &str) -> Result<()> {
        let mut line = format!("{:>5} s", self.started.elapsed().as_secs());
        for (process, kib) in self.processes.iter().zip(self.memory()?) {
            line += &format!("   {} {:>6.1} MiB", process.name, kib as f64 / 1024.0);
        }
        eprintln!("{line}   {what}");
        Ok(())
    }

    async fn run_scene(&self, number: usize, scene: &Scene) -> Result<()> {
        stream::iter((0..self.objects).step_by(BATCH_SIZE))
            .map(|first| self.run_batch(number, scene, first))
            .buffer_unordered(BATCHES_AT_ONCE)
            .try_collect::<()>()
            .await?;
        self.wait_until_gone(&DERIVED_KINDS).await
    }

    async fn run_batch(&self, number: usize, scene: &Scene, first: usize) -> Result<()> {
        let batch = format!("b{number}-{first}");
        let indices = first..self.objects.min(first + BATCH_SIZE);
        let instances: Vec<Instance> = indices
            .map(|index| Instance::new(number, &batch, index))
            .collect();

        for_each(&instances, async |instance| {
            for template in &scene.objects {
                self.create(template, instance).await?;
            }
            Ok(())
        })
        .await?;

        if let Some(pointer) = &scene.processed {
            let path = instances.last().unwrap().path(scene.objects.last().unwrap());
            until(&format!("{path} has {pointer}"), async || {
                let object = self.api.get(&path).await?;
                let value = object.pointer(pointer);
                ensure!(value.is_some_and(|value| value != ""), "{}", object["status"]);
                Ok(())
            })
            .await?;
        }

        if let Some(traffic) = scene.traffic {
            for_each(&instances, async |instance| {
                until("traffic passes", async || {
                    traffic.send(&self.api, &instance.name).await
                })
                .await
            })
            .await?;
        }

        let selector = format!("labelSelector={BATCH_LABEL}%3D{batch}");
        let deletions = scene
            .objects
            .iter()
            .map(|template| self.delete(template, &selector, &instances));
        futures::future::try_join_all(deletions).await?;

        if !scene.lingers {
            for template in &scene.objects {
                let path = format!("{}?{selector}&limit=1", template.collection);
                until("the batch is gone", async || self.check_no_items(&path).await).await?;
            }
        }
        self.delete_events().await
    }

    async fn create(&self, template: &Template, instance: &Instance) -> Result<()> {
        let creation = Request::new(Method::POST, &template.collection);
        self.write(&creation.with_body(JSON, instance.fill(&template.body)))
            .await?;
        if let Some(status) = &template.status {
            let patch = Request::new(Method::PATCH, format!("{}/status", instance.path(template)));
            self.write(&patch.with_body(MERGE_PATCH, instance.fill(status)))
                .await?;
        }
        Ok(())
    }

    async fn delete(&self, template: &Template, selector: &str, instances: &[Instance]) -> Result<()> {
        let options = json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"});
        // Namespaces have no deletecollection.
        if template.kind == "Namespace" {
            return for_each(instances, async |instance| {
                self.write(&Request::json(Method::DELETE, instance.path(template), &options))
                    .await
            })
            .await;
        }

        let path = format!("{}?{selector}", template.collection);
        self.write(&Request::json(Method::DELETE, path, &options)).await
    }

    /// Leaves the response unparsed, which would cost more than the request.
    async fn write(&self, request: &Request) -> Result<()> {
        let reply = self.api.send_with_retries(request).await?;
        ensure!(
            reply.is_success(),
            "{} {}: {}",
            request.method,
            request.path,
            reply.summary()
        );
        Ok(())
    }

    /// Events are objects too, which outlive their subjects by an hour.
    async fn delete_events(&self) -> Result<()> {
        for namespace in ["soak", "default", "metallb-system"] {
            let path = format!("/api/v1/namespaces/{namespace}/events");
            self.write(&Request::new(Method::DELETE, path)).await?;
        }
        Ok(())
    }

    async fn check_no_items(&self, path: &str) -> Result<()> {
        let list = self.api.get(path).await?;
        ensure!(
            list.list("items").is_empty(),
            "{:.1000}",
            list["items"].to_string()
        );
        Ok(())
    }

    /// Waits until no object of these kinds mentions a name of the soak.
    async fn wait_until_gone(&self, kinds: &[&str]) -> Result<()> {
        for kind in registry::stored_kinds().filter(|kind| kinds.contains(&kind.kind)) {
            let list = Request::get(scene::collection(kind, None));
            until(&format!("each {} is gone", kind.kind), async || {
                if kind.kind == "Event" {
                    self.delete_events().await?;
                }
                let reply = self.api.send_with_retries(&list).await?;
                ensure!(reply.is_success(), "{}", reply.summary());

                let text = String::from_utf8(reply.body)?;
                if let Some((_, rest)) = text.split_once(&format!("\"{NAME_PREFIX}")) {
                    bail!("{NAME_PREFIX}{rest:.300}");
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// The metrics of each endpoint, with its name.
    async fn scrape(&self) -> Result<Vec<(&str, String)>> {
        let reply = self.api.send_with_retries(&Request::get("/metrics")).await?;
        ensure!(reply.is_success(), "/metrics: {}", reply.summary());
        let mut scrapes = vec![("API server", String::from_utf8(reply.body)?)];
        for process in &self.processes {
            scrapes.push((&process.name, process.scrape().await?));
        }
        Ok(scrapes)
    }

    async fn scrape_periodically(&self) -> Result<()> {
        loop {
            tokio::time::sleep(SCRAPE_INTERVAL).await;
            self.scrape().await?;
        }
    }

    async fn check_freed(&self, start: &[usize]) -> Result<()> {
        let mut problems = Vec::new();
        // Memory first: a scrape allocates.
        for (process, start) in self.processes.iter().zip(start) {
            let now = process.anonymous_kib()?;
            if now > GROWTH_FACTOR_MAX * start {
                problems.push(format!(
                    "the {} has grown from {start} to {now} KiB",
                    process.name
                ));
            }
        }

        for (source, text) in self.scrape().await? {
            ensure!(text.contains("# TYPE"), "the {source} has no metrics");
            for series in series_of_deleted_objects(&text).values() {
                let count = series.len();
                let example = series[0];
                problems.push(format!("the {source} has {count} series like {example:.240}"));
            }
        }
        ensure!(problems.is_empty(), "\n{}", problems.join("\n"));
        Ok(())
    }
}

/// Their lines, by metric.
fn series_of_deleted_objects(metrics: &str) -> BTreeMap<&str, Vec<&str>> {
    let gateway = format!("\"{}\"", traffic::GATEWAY);
    let mut found: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in metrics.lines() {
        if let Some((metric, labels)) = line.split_once('{')
            && DELETED_OBJECT_MARKERS
                .iter()
                .any(|marker| labels.contains(marker))
            && !labels.contains(&gateway)
        {
            found.entry(metric).or_default().push(line);
        }
    }
    found
}

async fn for_each(instances: &[Instance], action: impl AsyncFn(&Instance) -> Result<()>) -> Result<()> {
    stream::iter(instances)
        .map(|instance| action(instance))
        .buffer_unordered(REQUESTS_PER_BATCH)
        .try_collect()
        .await
}

#[test]
fn what_is_deleted_is_freed() {
    let script = Script::load();
    let started = Instant::now();
    // LoadBalancer Services get their addresses from pools.
    let lab = Lab::lived_in(
        Variant::Ingress,
        &["--nodes=2", "--server-arg=--node-load-balancer=false"],
    );
    // A lab has no default route, and the pool of the soak is outside its network.
    let server = traffic::SERVER.to_string();
    lab.exec("n2", &["ip", "route", "add", "198.19.0.0/16", "via", &server])
        .text();

    let state = lab.state();
    let client = Client::from_kubeconfig(
        Path::new(state.text("kubeconfig")),
        (traffic::SERVER, 6443).into(),
    );
    let nodes = state
        .list("members")
        .iter()
        .filter(|member| matches!(member.text("name"), "n1" | "n2"));
    let soak = Soak {
        api: Api::new(client.unwrap()),
        processes: nodes.map(Process::from_member).collect(),
        objects: env_number("SVCNET_SOAK_OBJECTS", 5),
        started,
    };
    assert_eq!(soak.processes.len(), 2, "{state}");

    let agent = NetNs::open(&lab.namespace("n2")).unwrap();
    let result = agent.run(|| block_on(soak.run(&script))).unwrap();
    result.unwrap_or_else(|error| panic!("{error:#}"));
}
