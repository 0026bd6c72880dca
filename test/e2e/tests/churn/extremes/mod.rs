//! No object can hurt the cluster: after each object with an extreme or omitted field, a new Deployment and
//! Service work.
//!
//! `SVCNET_EXTREMES` is the number of stored objects and `SVCNET_EXTREMES_SEED` selects them.
//! `SVCNET_EXTREMES_ONLY` keeps the cases whose name contains one of its parts, which `|` separates.
//! `SVCNET_EXTREMES_BATCH` stores that many objects before each check.

mod cases;

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail};
use http::Method;
use serde_json::{Value, json};
use svcnet_api::kind::Kind;
use svcnet_api::{Fields as _, registry};
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

use self::cases::{Case, Schemas};
use crate::churn::api::{Api, Response};
use crate::churn::env_count;

/// The limit of the server's heap and stacks (`RLIMIT_DATA`). It aborts when an allocation fails.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
const NAMESPACE: &str = "extremes";
/// Cases that every sample includes, because they once hurt the cluster.
const REGRESSIONS: [&str; 10] = [
    "ControllerRevision data={\"spec\":1}",
    "ControllerRevision data=nested",
    "Deployment spec.strategy.rollingUpdate.maxSurge=2147483647",
    "Job spec.successPolicy.rules.0.succeededIndexes=\"0-2147483646\"",
    "Pod spec.containers.0.startupProbe.grpc.port=2147483647",
    "Pod spec.securityContext.supplementalGroups.0=9223372036854775807",
    "Pod spec.volumes.0.projected.defaultMode=-2147483648",
    "Service status.conditions.0.lastTransitionTime=null",
    "StatefulSet spec.ordinals.start=2147483647",
    "StatefulSet spec.replicas=2147483647",
];

struct Cluster {
    api: Api,
    lab: Lab,
    server_pid: String,
    server_log: String,
    /// A counter that makes names unique.
    created: usize,
}

fn kind_of(object: &Value) -> &'static Kind {
    registry::stored_kinds()
        .find(|kind| object["kind"] == kind.kind)
        .unwrap()
}

impl Cluster {
    fn start() -> Self {
        let lab = Lab::up(&["--nodes", "1"]);
        let server = lab.state()["members"][0].take();
        let server_pid = server["pid"].to_string();

        let limit = [
            format!("--pid={server_pid}"),
            format!("--data={MEMORY_BYTES_MAX}"),
        ];
        assert!(Command::new("prlimit").args(limit).status().unwrap().success());

        Self {
            api: Api::connect(&lab),
            lab,
            server_pid,
            server_log: server.text("log").to_string(),
            created: 0,
        }
    }

    /// Returns the body, or why the request is invalid. The server must not fail.
    fn send(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let Response { status, body } = self.api.send_json(&method, path, body);
        // Kubernetes also reports some failed allocations as internal errors.
        assert!(
            status < 500 || body.contains("failed to allocate"),
            "{method} {path}: {status} {body}"
        );

        if status >= 300 {
            let status: Value = serde_json::from_str(&body).unwrap_or_default();
            bail!("rejected: {}", status.text("message"));
        }
        Ok(serde_json::from_str(&svcnet_runtime::lenient::limit_nesting(&body)).unwrap())
    }

    /// Creates an object, and then writes its status. Returns its path.
    fn create(&mut self, object: &Value, kind: &Kind) -> Result<String> {
        self.created += 1;
        let name = format!("x{}", self.created);
        let mut object: Value = serde_json::from_str(&object.to_string().replace("NAME", &name)).unwrap();
        object["apiVersion"] = json!(kind.api_version());
        if object["metadata"]["name"].is_null() {
            object["metadata"]["name"] = json!(name);
        }

        let root = if kind.group.is_empty() { "api" } else { "apis" };
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or(NAMESPACE);
        let scope = if kind.namespaced {
            format!("/namespaces/{namespace}")
        } else {
            String::new()
        };
        let collection = format!("/{root}/{}{scope}/{}", kind.api_version(), kind.plural);
        let stored = self.send(Method::POST, &collection, &object)?;
        let path = format!("{collection}/{}", stored["metadata"].text("name"));

        if let Some(status) = object.get("status") {
            let patched = self.send(
                Method::PATCH,
                &format!("{path}/status"),
                &json!({"status": status}),
            );
            if let Err(error) = patched {
                self.delete(&path);
                return Err(error);
            }
        }

        Ok(path)
    }

    /// Deletes gracefully, since grace periods are under test too. Controllers may have deleted the object
    /// already.
    fn delete(&self, path: &str) {
        self.delete_with(path, &json!({"propagationPolicy": "Background"}));
    }

    fn delete_with(&self, path: &str, options: &Value) {
        let deleted = self.send(Method::DELETE, path, options);
        if deleted.is_ok_and(|object| object["metadata"].has("finalizers")) {
            _ = self.send(Method::PATCH, path, &json!({"metadata": {"finalizers": null}}));
        }
    }

    /// Without a quota, the controllers would rightly try to create 2^31 pods.
    fn set_quota(&mut self, batch_size: usize) {
        let count_max = 6 + batch_size.min(20);
        let hard = json!({"count/pods": count_max, "persistentvolumeclaims": count_max});
        let quota = json!({"kind": "ResourceQuota", "spec": {"hard": hard}});
        self.create(&quota, kind_of(&quota)).unwrap();
    }

    /// Deletes what the last objects left behind, so that the next ones get their pods and claims.
    fn free_quota(&self) {
        let scaled = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments/scaled");
        wait_until("only the two pods of the fixtures remain", || {
            self.send(Method::PATCH, &scaled, &json!({"spec": {"replicas": 1}}))
                .unwrap();

            let mut remaining = 0;
            for plural in ["pods", "persistentvolumeclaims"] {
                let collection = format!("/api/v1/namespaces/{NAMESPACE}/{plural}");
                let list = self.send(Method::GET, &collection, &Value::Null).unwrap();
                let names = list
                    .list("items")
                    .iter()
                    .map(|item| item["metadata"].text("name"));
                remaining += names.clone().count();
                for name in names.filter(|name| *name != "backend" && !name.starts_with("scaled-")) {
                    self.delete_with(&format!("{collection}/{name}"), &json!({"gracePeriodSeconds": 0}));
                }
            }
            remaining <= 2
        });
    }

    fn assert_server_is_intact(&self) {
        let log = std::fs::read_to_string(&self.server_log).unwrap();
        for symptom in ["panicked", "memory allocation", "cannot decode"] {
            let found = log
                .find(symptom)
                .map(|at| log[at..].lines().take(3).collect::<Vec<_>>());
            assert_eq!(found, None, "in the server's log");
        }

        let command = std::fs::read(format!("/proc/{}/cmdline", self.server_pid));
        assert!(!command.unwrap_or_default().is_empty(), "the server has exited");
    }

    /// A new Deployment must get a pod, and a new Service must route to it.
    fn check(&mut self) {
        let labels = json!({"app": format!("canary-{}", self.created)});
        let template = json!({
            "metadata": {"labels": labels},
            "spec": {"containers": [{"name": "c", "image": "nginx"}]},
        });

        let deployment = json!({
            "kind": "Deployment",
            "metadata": {"namespace": "default"},
            "spec": {"selector": {"matchLabels": labels}, "template": template},
        });
        let service = json!({
            "kind": "Service",
            "metadata": {"namespace": "default"},
            "spec": {"selector": labels, "ports": [{"port": 80}]},
        });

        let deployment_path = self.create(&deployment, kind_of(&deployment)).unwrap();
        let service_path = self.create(&service, kind_of(&service)).unwrap();

        let service = self.api.get(&service_path);
        let address = SocketAddr::new(service["spec"].text("clusterIP").parse().unwrap(), 80);
        let node = NetNs::open(&self.lab.namespace("n1")).unwrap();
        until("a new Deployment answers through a new Service", || {
            self.assert_server_is_intact();
            node.run(|| probe(address)).unwrap()
        });

        // `svcnet status` may find problems, but it must be able to read all objects.
        let status = self
            .lab
            .exec("n1", &[&svcnet_e2e::binary().to_string_lossy(), "status"]);
        assert!(
            status.out.contains("Service") && !status.err.contains("panicked"),
            "{status:?}"
        );

        self.delete(&deployment_path);
        self.delete(&service_path);
    }
}

/// Returns `None` until the address responds with status 200.
fn probe(address: SocketAddr) -> Option<()> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;

    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.contains(" 200 ").then_some(())
}

/// All cases in the order of the seed. The bases take turns, because most fields belong to the few kinds with
/// pod templates.
fn shuffled_cases<'a>(schemas: &'a Schemas, bases: &'a [Value], seed: usize) -> Vec<Case<'a>> {
    let mut ranked = Vec::new();
    for (index, base) in bases.iter().enumerate() {
        let mut cases = schemas.cases(kind_of(base), base);
        cases.sort_by_cached_key(|case| hash_case(seed, case, index));
        for (turn, case) in cases.into_iter().enumerate() {
            let rank = (turn, hash_case(seed, &case, index));
            ranked.push((rank, case));
        }
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, case)| case).collect()
}

fn hash_case(seed: usize, case: &Case<'_>, base_index: usize) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, case.name(), base_index).hash(&mut hasher);
    hasher.finish()
}

#[test]
fn slow_no_extreme_object_hurts_the_cluster() {
    let objects: Value = serde_saphyr::from_str(include_str!("bases.yaml")).unwrap();
    let bases = objects.list("bases");
    for kind in registry::stored_kinds().filter(|kind| kind.always_empty.is_none()) {
        assert!(
            bases.iter().any(|base| base["kind"] == kind.kind),
            "add a {} to bases.yaml",
            kind.kind
        );
    }

    let schemas = Schemas::load();
    let seed = env_count("SVCNET_EXTREMES_SEED", 1);
    let only = std::env::var("SVCNET_EXTREMES_ONLY").unwrap_or_default();
    let mut cases = shuffled_cases(&schemas, bases, seed);
    let names: BTreeSet<String> = cases.iter().map(Case::name).collect();
    assert!(REGRESSIONS.iter().all(|name| names.contains(*name)));

    cases.retain(|case| only.split('|').any(|part| case.name().contains(part)));
    cases.sort_by_cached_key(|case| !REGRESSIONS.contains(&case.name().as_str()));
    eprintln!("seed {seed}, {} cases", cases.len());

    let mut cluster = Cluster::start();
    for fixture in objects.list("fixtures") {
        cluster.create(fixture, kind_of(fixture)).unwrap();
    }

    // An invalid base would make all of its cases pass.
    for base in bases {
        let path = cluster.create(base, kind_of(base)).unwrap();
        cluster.delete(&path);
    }
    cluster.free_quota();

    let stored_max = env_count("SVCNET_EXTREMES", 20);
    let batch_size = env_count("SVCNET_EXTREMES_BATCH", 1);
    cluster.set_quota(batch_size);

    let mut cases = cases.iter().peekable();
    let mut stored = 0;
    while stored < stored_max && cases.peek().is_some() {
        let mut batch = Vec::new();
        while batch.len() < batch_size
            && let Some(case) = cases.next()
        {
            eprint!("{}: ", case.name());
            match cluster.create(&schemas.object(case), kind_of(case.base)) {
                Ok(path) => {
                    eprintln!("{path:.250}");
                    batch.push(path);
                }
                Err(error) => eprintln!("{:.250}", error.to_string()),
            }
        }

        cluster.check();
        for path in &batch {
            cluster.delete(path);
        }
        cluster.free_quota();
        stored += batch.len();
    }

    cluster.check();
}
