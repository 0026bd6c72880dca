//! Measures the dashboard in the browser with 5,000 Services, 10,000 pods and 200 nodes.
//!
//! The objects are in a real API server. No agent runs for these nodes, so the browser is given their
//! traffic. With `SVCNET_E2E_LARGE_DIR`, the server keeps them in that directory for the next run.

use std::path::PathBuf;
use std::time::Instant;

use futures::StreamExt as _;
use serde_json::{Value, json};
use svcnet_e2e::Lab;
use svcnet_netlink::netns::NetNs;

use crate::ui::Background;
use crate::ui::browser::Browser;

const SERVICES: usize = 5000;
const NODES: usize = 200;
const NAMESPACES: usize = 50;

/// Defines `actions`, and `measure`, which repeats one and returns the sorted times until the next frame is
/// drawn, in ms.
const PREPARE: &str = "{
    const drawn = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
    const go = (hash) => { history.replaceState(null, '', hash); dispatchEvent(new Event('hashchange')); };
    const change = (changes) => { applyChanges(JSON.parse(changes), false); renderSoon(); };
    const keys = [...cluster.services.keys()];
    const traffic = (n) => JSON.stringify({
        sample: n + 1,
        traffic: Object.fromEntries(keys.map((key) => [key, { open: n, rate: n, requests: 0 }])),
    });
    const samples = [...Array(11).keys()].map(traffic);
    window.actions = {
        'nothing': () => {},
        'a Service changes': (n) => change(JSON.stringify({
            services: { [keys[n]]: cluster.services.get(keys[n]) },
        })),
        'the traffic of all Services changes': (n) => change(samples[n]),
        'the next page of the map': (n) => go(`#/network?page=${n + 1}`),
        'a key in the search': (n) => go(`#/network?find=app-${n}`),
        'the Services, sorted': (n) => go(`#/services?sort=${['Name', 'Rate'][n % 2]}`),
        'the next page of the nodes': (n) => go(`#/nodes?page=${n % 4}&rows=${n % 4}`),
        'the next page of the policies': (n) => go(`#/policies?rows=${n % 4}`),
    };
    window.measure = async (name, repeats) => {
        const times = [];
        for (let n = 0; n < repeats; n++) {
            await drawn();
            const begun = performance.now();
            actions[name](n);
            await drawn();
            times.push(Math.round(performance.now() - begun));
        }
        return times.sort((a, b) => a - b);
    };
    Object.keys(actions);
}";
const REPEATS: usize = 11;

/// An object to create.
struct Object {
    /// The path of its collection.
    collection: String,
    body: Value,
    /// Whether the API ignores its status at creation, so that it takes a second request.
    needs_status_patch: bool,
}

impl Object {
    fn new(collection: impl Into<String>, body: Value) -> Self {
        Self {
            collection: collection.into(),
            body,
            needs_status_patch: false,
        }
    }
}

/// All objects, in stages that depend on the one before.
fn stages() -> [Vec<Object>; 2] {
    let namespaces = (0..NAMESPACES).map(namespace).collect();

    let mut others: Vec<Object> = (0..NODES).map(node).collect();
    others.extend((0..SERVICES).flat_map(application));

    [namespaces, others]
}

fn namespace(n: usize) -> Object {
    let namespace = json!({"metadata": {"name": format!("team-{n}")}});
    Object::new("/api/v1/namespaces", namespace)
}

fn node(n: usize) -> Object {
    let node = json!({
        "metadata": {"name": format!("node-{n}")},
        "spec": {"podCIDR": format!("10.244.{n}.0/24")},
        "status": {
            "addresses": [{"type": "InternalIP", "address": format!("198.51.100.{}", n + 1)}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    });
    Object::new("/api/v1/nodes", node)
}

/// Two pods with their Service and its EndpointSlice. The first application in a namespace also has a policy.
fn application(n: usize) -> Vec<Object> {
    let namespace = format!("namespaces/team-{}", n % NAMESPACES);
    let name = format!("app-{n}");
    let labels = json!({"app": name});

    let mut objects = Vec::new();
    let mut endpoints = Vec::new();
    for pod_index in [2 * n, 2 * n + 1] {
        let pod_name = format!("{name}-{pod_index}");
        let node = format!("node-{}", pod_index % NODES);
        let address = format!("10.244.{}.{}", pod_index % NODES, pod_index / NODES + 2);

        let pod = json!({
            "metadata": {"name": pod_name, "labels": labels},
            "spec": {
                "nodeName": node,
                "containers": [{"name": "app", "image": "app"}],
            },
            "status": {
                "phase": "Running",
                "podIP": address,
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        objects.push(Object {
            collection: format!("/api/v1/{namespace}/pods"),
            body: pod,
            needs_status_patch: true,
        });
        endpoints.push(json!({
            "addresses": [address],
            "nodeName": node,
            "targetRef": {"kind": "Pod", "name": pod_name},
        }));
    }

    let service = json!({
        "metadata": {"name": name},
        "spec": {"selector": labels, "ports": [{"port": 80}]},
    });
    objects.push(Object::new(format!("/api/v1/{namespace}/services"), service));

    let slice = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "endpoints": endpoints,
        "ports": [{"port": 80}],
    });
    let slices = format!("/apis/discovery.k8s.io/v1/{namespace}/endpointslices");
    objects.push(Object::new(slices, slice));

    if n < NAMESPACES {
        let policy = json!({
            "metadata": {"name": name},
            "spec": {
                "podSelector": {"matchLabels": labels},
                "ingress": [{"from": [{"podSelector": {}}], "ports": [{"port": 80}]}],
            },
        });
        let policies = format!("/apis/networking.k8s.io/v1/{namespace}/networkpolicies");
        objects.push(Object::new(policies, policy));
    }
    objects
}

async fn create(client: &kube::Client, object: Object) {
    let request = http::Request::post(&object.collection).header("content-type", "application/json");
    client
        .request_text(request.body(object.body.to_string().into()).unwrap())
        .await
        .unwrap();

    if object.needs_status_patch {
        let name = object.body["metadata"]["name"].as_str().unwrap();
        let path = format!("{}/{name}/status", object.collection);
        let request = http::Request::patch(path).header("content-type", "application/merge-patch+json");
        let status = json!({"status": object.body["status"]}).to_string();
        client
            .request_text(request.body(status.into()).unwrap())
            .await
            .unwrap();
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

#[test]
#[ignore = "a measurement: creating the objects takes minutes"]
fn a_large_cluster_is_drawn_without_lag() {
    // Only for its namespace `client`.
    let lab = Lab::up(&["--nodes", "1"]);
    lab.lab(&["node", "stop"], &["n1"]).text();

    let temporary = tempfile::tempdir().unwrap();
    let dir = std::env::var_os("SVCNET_E2E_LARGE_DIR").map_or(temporary.path().into(), PathBuf::from);
    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    let is_loaded = dir.join("data").exists();
    let data = path("data");
    let kubeconfig = path("kubeconfig");

    let server = [
        "svcnet",
        "apiserver",
        "--node-ip",
        "172.30.0.100",
        "--data-dir",
        &data,
        "--kubeconfig-out",
        &kubeconfig,
    ];
    let mut server = lab.exec_command("client", &server);
    server.env("SVCNET_CONFIG", "/dev/null");
    let server = Background::start(server);
    server.await_line("The API is served");

    let load = async {
        let client = svcnet_runtime::connect::client(kubeconfig.as_ref())
            .await
            .unwrap();
        if is_loaded {
            return;
        }
        for stage in stages() {
            futures::stream::iter(stage)
                .for_each_concurrent(32, |object| create(&client, object))
                .await;
        }
    };
    NetNs::open(&lab.namespace("client"))
        .unwrap()
        .run(|| runtime().block_on(load))
        .unwrap();

    let page = Background::start(lab.exec_command("client", &["svcnet", "ui", "--kubeconfig", &kubeconfig]));
    let mut browser = Browser::start(&lab, "client");

    let started = Instant::now();
    browser.open(&page.await_line("http://"));
    browser.await_text("h1", "among 5,002 Services on 200 nodes");
    println!("the first picture: {:.1} s", started.elapsed().as_secs_f64());

    measure(&mut browser);
    assert_eq!(browser.errors, Vec::<String>::new());
}

fn busy_seconds(browser: &mut Browser) -> f64 {
    let metrics = browser.call("Performance.getMetrics", json!({}))["metrics"].take();
    let mut all = metrics.as_array().unwrap().iter();
    let task_duration = all.find(|metric| metric["name"] == "TaskDuration").unwrap();
    task_duration["value"].as_f64().unwrap()
}

/// Other load on the machine lengthens the time until a frame, but not the processor time of the page's
/// thread.
fn measure(browser: &mut Browser) {
    browser.call("Performance.enable", json!({"timeDomain": "threadTicks"}));
    for action in browser.evaluate(PREPARE).as_array().unwrap() {
        let before = busy_seconds(browser);
        let times = browser.evaluate(&format!("measure({action}, {REPEATS})"));
        let busy = (busy_seconds(browser) - before) * 1000.0 / REPEATS as f64;

        let median = &times[REPEATS / 2];
        let longest = &times[REPEATS - 1];
        let elements = browser.evaluate("document.all.length");
        println!(
            "{action}: {busy:.0} ms busy; drawn after {median} ms, at most {longest}; {elements} elements"
        );
    }
}
