//! The series of kube-apiserver at `/metrics`.

use std::collections::BTreeSet;

use http::Method;
use serde_json::json;
use svcnet_poll::future::wait_until;

use crate::actor::create;
use crate::client::Client;
use crate::harness::{TestServer, text};
use crate::webhooks::{CONFIG_MAPS, config_map};

pub struct Scrape {
    text: String,
}

impl Scrape {
    pub async fn fetch(server: &TestServer) -> Self {
        let reply = server.http_raw(Method::GET, "/metrics", &[], "").await;
        assert_eq!(reply.code, 200);

        // Prometheus rejects repeated series and types.
        let text = text(&reply.body);
        let mut seen = BTreeSet::new();
        for line in text.lines() {
            let (series, _) = line.rsplit_once(' ').unwrap();
            assert!(seen.insert(series), "{line}");
        }

        Self { text }
    }

    /// The sum of the series with these labels, which are given as `a=b c=d`.
    pub fn sum(&self, name: &str, labels: &str) -> f64 {
        let required: Vec<String> = labels
            .split_whitespace()
            .map(|label| label.replace('=', "=\"") + "\"")
            .collect();

        let mut sum = 0.0;
        for line in self.text.lines() {
            let (series, value) = line.rsplit_once(' ').unwrap();
            let parts: Vec<&str> = series.split(['{', ',', '}']).collect();
            if parts[0] == name && required.iter().all(|label| parts.contains(&label.as_str())) {
                sum += value.parse::<f64>().unwrap();
            }
        }

        sum
    }

    #[track_caller]
    fn assert(&self, name: &str, labels: &str, expected: u32) {
        assert_eq!(self.sum(name, labels), f64::from(expected), "{name} {labels}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_have_the_labels_of_kubernetes() {
    let server = TestServer::start().await;
    create(&server, CONFIG_MAPS, config_map("a")).await;
    server
        .post(&format!("{CONFIG_MAPS}?dryRun=All"), &config_map("b"))
        .await;
    server.get(CONFIG_MAPS).await;
    server.get("/apis/apps/v1/deployments").await;
    server.get("/api/v1/namespaces/default/pods/missing/status").await;

    let apply = format!("{CONFIG_MAPS}/a?fieldManager=test");
    let object = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}";
    server
        .http(Method::PATCH, &apply, "application/apply-patch+yaml", object)
        .await;
    assert_eq!(
        Client::from_kubeconfig(&server, "etc/kubeconfig.yaml")
            .get("/version")
            .await,
        200
    );

    let watch = server.watch(&format!("{CONFIG_MAPS}?watch=1")).await;

    let scrape = Scrape::fetch(&server).await;
    for labels in [
        "verb=POST dry_run= group= version=v1 resource=configmaps scope=resource component=apiserver \
         code=201",
        "verb=POST dry_run=All resource=configmaps",
        "verb=LIST resource=configmaps scope=namespace code=200",
        "verb=LIST group=apps resource=deployments scope=cluster",
        "verb=GET resource=pods subresource=status code=404",
        "verb=APPLY resource=configmaps code=200",
        "verb=WATCH resource=configmaps",
        "verb=GET resource= subresource=/version scope=",
    ] {
        scrape.assert("apiserver_request_total", labels, 1);
    }

    scrape.assert(
        "apiserver_request_duration_seconds_bucket",
        "verb=POST le=+Inf",
        2,
    );
    scrape.assert(
        "apiserver_request_sli_duration_seconds_bucket",
        "verb=POST le=60",
        1,
    );
    scrape.assert("apiserver_request_sli_duration_seconds_count", "verb=WATCH", 0);
    scrape.assert(
        "apiserver_longrunning_requests",
        "verb=WATCH resource=configmaps",
        1,
    );

    let expiration = "apiserver_client_certificate_expiration_seconds";
    scrape.assert(&format!("{expiration}_bucket"), "le=15552000", 0);
    scrape.assert(&format!("{expiration}_count"), "", 1);
    scrape.assert("apiserver_storage_objects", "resource=services", 2);
    scrape.assert(
        "kubernetes_build_info",
        &format!("git_version={}", svcnet_apiserver::VERSION),
        1,
    );

    let age = jiff::Timestamp::now().as_second() as f64 - scrape.sum("process_start_time_seconds", "");
    assert!((-5.0..86_400.0).contains(&age), "{age}");
    assert!(scrape.sum("process_resident_memory_bytes", "") > 1e6);
    assert!(scrape.sum("process_cpu_seconds_total", "") > 0.0);
    assert!((3.0..scrape.sum("process_max_fds", "")).contains(&scrape.sum("process_open_fds", "")));

    drop(watch);
    wait_until("nothing is in flight", async || {
        let scrape = Scrape::fetch(&server).await;
        let running = scrape.sum("apiserver_current_inflight_requests", "");
        running + scrape.sum("apiserver_longrunning_requests", "") < 1.0
    })
    .await;

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_add_no_labels_and_deleted_kinds_lose_their_series() {
    let server = TestServer::start().await;
    for path in [
        "/bogus",
        "/api/v1/bogus",
        "/api/v1/nodes/n/bogus",
        "/readyz/bogus",
        "/api/v1/pods?dryRun=bogus",
    ] {
        server.get(path).await;
        server
            .http(Method::from_bytes(b"bogus").unwrap(), path, "text/plain", "")
            .await;
    }

    assert_eq!(Client::anonymous(&server).get("/api/v1/secrets").await, 401);

    let scrape = Scrape::fetch(&server).await;
    assert!(!scrape.text.contains("bogus"));
    scrape.assert("apiserver_request_total", "verb=LIST resource= code=401", 1);

    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let spec = json!({
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    });
    create(
        &server,
        definitions,
        json!({"metadata": {"name": "widgets.example.com"}, "spec": spec}),
    )
    .await;

    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}});
    wait_until("a widget is created", async || {
        server.post("/apis/example.com/v1/widgets", &widget).await.code == 201
    })
    .await;

    let scrape = Scrape::fetch(&server).await;
    scrape.assert(
        "apiserver_request_total",
        "group=example.com resource=widgets code=201",
        1,
    );
    scrape.assert("apiserver_storage_objects", "resource=widgets.example.com", 1);
    scrape.assert(
        "apiserver_resource_objects",
        "group=example.com resource=widgets",
        1,
    );

    server.delete(&format!("{definitions}/widgets.example.com")).await;
    wait_until("its series are gone", async || {
        !Scrape::fetch(&server).await.text.contains("widgets")
    })
    .await;

    server.stop().await;
}
