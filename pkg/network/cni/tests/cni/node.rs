//! A node with a running daemon, its containers, and a fake API server.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::Node as ApiNode;
use kube::client::Body;
use serde_json::{Value, json};
use svcnet_cni::isolation::Isolation;
use svcnet_cni::{CniDaemon, Config, client, plugin, socket_path};
use svcnet_model::types::ObjectKey;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::VethEnd;
use svcnet_netlink::netns::{NetNs, OwnedNetNs};
use svcnet_poll::wait_until;
use svcnet_runtime::{Change, Context, Health, Informers, Status};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The outcome of a command.
pub(crate) struct Output {
    pub(crate) success: bool,
    pub(crate) stdout: String,
}

/// Runs a command, whose arguments are separated by spaces, in a network namespace.
fn run_in(ns: &NetNs, command: &str) -> Output {
    let mut parts = command.split(' ');
    let output = ns
        .run(|| Command::new(parts.next().unwrap()).args(parts).output().unwrap())
        .unwrap();

    Output {
        success: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
    }
}

/// A fake API server that stores Pods by namespace and name, and can simulate an outage.
#[derive(Clone, Default)]
pub(crate) struct FakeApi {
    pods: Arc<Mutex<BTreeMap<ObjectKey, Value>>>,
    unavailable: Arc<AtomicBool>,
}

impl FakeApi {
    pub(crate) fn set_unavailable(&self, unavailable: bool) {
        self.unavailable.store(unavailable, Ordering::SeqCst);
    }

    pub(crate) fn put_pod(&self, namespace: &str, name: &str, mut pod: Value) {
        pod["metadata"]["name"] = json!(name);
        pod["metadata"]["namespace"] = json!(namespace);
        self.pods
            .lock()
            .unwrap()
            .insert(ObjectKey::new(namespace, name), pod);
    }

    pub(crate) fn pod(&self, namespace: &str, name: &str) -> Option<Value> {
        self.pods
            .lock()
            .unwrap()
            .get(&ObjectKey::new(namespace, name))
            .cloned()
    }

    fn client(&self) -> kube::Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move {
                let (parts, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                if api.unavailable.load(Ordering::SeqCst) {
                    return Err(std::io::Error::other("away"));
                }

                let body = serde_json::from_slice(&body).unwrap_or(Value::Null);
                let (status, body) = api.handle(&parts.method, parts.uri.path(), body);
                let body = Body::from(body.to_string().into_bytes());
                Ok(Response::builder().status(status).body(body).unwrap())
            }
        });
        kube::Client::new(service, "default")
    }

    fn handle(&self, method: &Method, path: &str, body: Value) -> (StatusCode, Value) {
        let mut pods = self.pods.lock().unwrap();
        let parts: Vec<&str> = path.trim_start_matches("/api/v1/").split('/').collect();
        let not_found = json!({
            "kind": "Status",
            "status": "Failure",
            "code": 404,
            "reason": "NotFound",
            "message": path,
        });

        match parts.as_slice() {
            ["pods"] => {
                let items: Vec<Value> = pods
                    .values()
                    .filter(|p| p["metadata"]["labels"]["svcnet.io/created-by"] == "cni")
                    .cloned()
                    .collect();
                let list = json!({
                    "kind": "PodList",
                    "apiVersion": "v1",
                    "metadata": {},
                    "items": items,
                });
                (StatusCode::OK, list)
            }

            ["namespaces", namespace, "pods"] if *method == Method::POST => {
                let mut pod = body;
                pod["metadata"]["uid"] = json!("made");
                let name = pod["metadata"]["name"].as_str().unwrap();
                pods.insert(ObjectKey::new(*namespace, name), pod.clone());
                (StatusCode::CREATED, pod)
            }

            ["namespaces", namespace, "pods", name, rest @ ..] => {
                let key = ObjectKey::new(*namespace, *name);
                if *method == Method::DELETE {
                    return match pods.remove(&key) {
                        Some(pod) => (StatusCode::OK, pod),
                        None => (StatusCode::NOT_FOUND, not_found),
                    };
                }

                let Some(pod) = pods.get_mut(&key) else {
                    return (StatusCode::NOT_FOUND, not_found);
                };

                if *method == Method::PATCH {
                    // Addresses are in the status; the rest are labels and annotations of a pod that the
                    // daemon has created.
                    let part = if rest.is_empty() { "metadata" } else { "status" };
                    assert!(rest.is_empty() || rest == ["status"], "{rest:?}");
                    for (field, value) in body[part].as_object().unwrap() {
                        pod[part][field] = value.clone();
                    }
                }

                (StatusCode::OK, pod.clone())
            }

            _ => (StatusCode::NOT_FOUND, not_found),
        }
    }
}

/// A container: a namespace, and the parameters that the runtime passes.
pub(crate) struct Container {
    name: String,
    /// The uid of its pod, if the runtime passes it.
    uid: Option<&'static str>,
    path: String,
    netns: Option<OwnedNetNs>,
}

impl Container {
    pub(crate) fn new(name: &str) -> Self {
        let netns = OwnedNetNs::unique("svcnet-cni-c").unwrap();
        Self {
            name: name.into(),
            uid: None,
            path: netns.path().display().to_string(),
            netns: Some(netns),
        }
    }

    pub(crate) fn at(name: &str, path: &str) -> Self {
        Self {
            name: name.into(),
            uid: None,
            path: path.into(),
            netns: None,
        }
    }

    pub(crate) fn without_netns(name: &str) -> Self {
        Self::at(name, "")
    }

    pub(crate) fn of_pod(self, uid: &'static str) -> Self {
        Self {
            uid: Some(uid),
            ..self
        }
    }

    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn ns(&self) -> &NetNs {
        self.netns.as_ref().unwrap()
    }

    pub(crate) fn run(&self, command: &str) -> Output {
        run_in(self.netns.as_ref().unwrap(), command)
    }

    pub(crate) fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.run(command).stdout).unwrap()
    }
}

/// A node in a namespace of its own, with the daemon on a thread there.
pub(crate) struct Node {
    ns: OwnedNetNs,
    dir: TempDir,
    api: FakeApi,
    pod_cidrs: &'static [&'static str],
    isolation: Option<Arc<dyn Isolation>>,
    has_kubelet: bool,
    daemon: Option<Daemon>,
}

struct Daemon {
    health: Health,
    shutdown: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.shutdown.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Node {
    pub(crate) fn start(api: FakeApi) -> Self {
        Self::start_with(api, &["10.244.1.0/24"])
    }

    pub(crate) fn start_with(api: FakeApi, pod_cidrs: &'static [&'static str]) -> Self {
        Self::create(api, pod_cidrs, None, false)
    }

    pub(crate) fn start_with_kubelet(api: FakeApi) -> Self {
        Self::create(api, &["10.244.1.0/24"], None, true)
    }

    pub(crate) fn start_with_isolation(api: FakeApi, isolation: Arc<dyn Isolation>) -> Self {
        Self::create(api, &["10.244.1.0/24"], Some(isolation), false)
    }

    fn create(
        api: FakeApi,
        pod_cidrs: &'static [&'static str],
        isolation: Option<Arc<dyn Isolation>>,
        has_kubelet: bool,
    ) -> Self {
        let ns = OwnedNetNs::unique("svcnet-cni-n").unwrap();
        let mut rt = Rtnl::open_in(&ns).unwrap();
        rt.set_loopback_up().unwrap();

        rt.add_veth(veth_end("eth0"), veth_end("cable"), None).unwrap();
        let link = rt.link("eth0").unwrap().unwrap().index;
        rt.replace_address(Address {
            link,
            net: "172.30.0.11/24".parse().unwrap(),
        })
        .unwrap();

        // Apply the settings of the overlay role: forwarding, and no ICMP redirects.
        for (name, value) in [
            ("net/ipv4/ip_forward", "1"),
            ("net/ipv6/conf/all/forwarding", "1"),
            ("net/ipv4/conf/all/send_redirects", "0"),
            ("net/ipv4/conf/default/send_redirects", "0"),
        ] {
            ns.run(|| svcnet_netlink::sysctl::set(name, value).unwrap())
                .unwrap();
        }

        let drop_redirects = "nft add table ip6 quiet ; \
            add chain ip6 quiet output { type filter hook output priority 0 ; } ; \
            add rule ip6 quiet output icmpv6 type nd-redirect drop";
        assert!(run_in(&ns, drop_redirects).success);

        let mut node = Self {
            ns,
            dir: TempDir::new().unwrap(),
            api,
            pod_cidrs,
            isolation,
            has_kubelet,
            daemon: None,
        };
        node.start_daemon();
        node
    }

    pub(crate) fn ns(&self) -> &NetNs {
        &self.ns
    }

    /// A second host, connected to the node: 172.30.0.100 and fd01::100; the node has fd01::11.
    pub(crate) fn neighbour(&self) -> OwnedNetNs {
        let outside = OwnedNetNs::unique("svcnet-cni-o").unwrap();
        let mut rt = Rtnl::open_in(&self.ns).unwrap();
        let cable = rt.link("cable").unwrap().unwrap().index;
        rt.move_link(cable, &outside).unwrap();

        for command in [
            "ip link set lo up",
            "ip link set cable up",
            "ip address add 172.30.0.100/24 dev cable",
            "ip address add fd01::100/64 dev cable nodad",
        ] {
            assert!(run_in(&outside, command).success, "{command}");
        }

        assert!(self.run("ip link set eth0 up").success);
        assert!(self.run("ip address add fd01::11/64 dev eth0 nodad").success);
        outside
    }

    pub(crate) fn stop(&mut self) {
        self.daemon = None;
    }

    pub(crate) fn restart(&mut self) {
        self.stop();
        self.start_daemon();
    }

    fn start_daemon(&mut self) {
        let shutdown = CancellationToken::new();
        let health = Health::default();
        let ns = NetNs::open_path(self.ns.path()).unwrap();
        let dir = self.dir.path().to_path_buf();
        let pod_cidrs = self.pod_cidrs;
        let isolation = self.isolation.clone();
        let has_kubelet = self.has_kubelet;

        let resolv_conf = dir.join("resolv.conf");
        fs::write(
            &resolv_conf,
            "search lan.example cluster.local\nnameserver 192.0.2.1\n",
        )
        .unwrap();

        let api = self.api.clone();
        let daemon_shutdown = shutdown.clone();
        let daemon_health = health.clone();
        let thread = thread::spawn(move || {
            ns.enter_this_thread().unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();

            runtime.block_on(async {
                let client = api.client();
                let context = Context {
                    node_name: "n1".into(),
                    informers: Informers::new(client.clone(), None, daemon_shutdown.clone()),
                    client,
                    health: daemon_health,
                    shutdown: daemon_shutdown,
                    data_dir: dir.join("data"),
                    run_dir: dir.join("run"),
                };

                let config = Config {
                    underlay: svcnet_netlink::underlay::Choice {
                        address: Some("172.30.0.11".parse().unwrap()),
                        ..Default::default()
                    },
                    cluster_dns: vec!["10.96.0.10".parse().unwrap()],
                    cluster_domain: "cluster.local".into(),
                    cni_conf_dir: Some(dir.join("net.d")),
                    cni_bin_dir: Some(dir.join("bin")),
                    cri_socket: Some(dir.join("no-runtime.sock")),
                    isolation,
                    has_kubelet,
                    resolv_conf: Some(resolv_conf),
                    ..Config::default()
                };

                let (nodes, receiver) = mpsc::channel(1);
                nodes
                    .send(Change::Reset(vec![local_node(pod_cidrs)]))
                    .await
                    .unwrap();
                CniDaemon::with_node_events(config, &context, receiver)
                    .unwrap()
                    .run()
                    .await
                    .unwrap();
            });
        });

        self.daemon = Some(Daemon {
            health: health.clone(),
            shutdown,
            thread: Some(thread),
        });

        wait_until("the daemon is ready", || {
            let status: Status = serde_json::from_str(&health.status()).unwrap();
            status
                .get("cni")
                .is_some_and(|cni| cni.ready && cni.reason.is_none())
        });
    }

    /// The response of the daemon's `/status`.
    pub(crate) fn status(&self) -> String {
        self.daemon.as_ref().unwrap().health.status()
    }

    pub(crate) fn config(&self, version: &str) -> Value {
        json!({
            "cniVersion": version,
            "name": "svcnet",
            "type": "svcnet-cni",
            "socket": socket_path(&self.dir.path().join("run")),
            "dataDir": self.dir.path().join("data"),
        })
    }

    /// Calls the plugin as a runtime does, but within this process: on a thread in the node's namespace.
    pub(crate) fn plugin(
        &self,
        command: &str,
        container: &Container,
        config: &Value,
    ) -> Result<Value, Value> {
        let uid = container.uid.map(|uid| format!(";K8S_POD_UID={uid}"));
        let environment: BTreeMap<&str, String> = [
            ("CNI_COMMAND", command.to_string()),
            ("CNI_CONTAINERID", container.name.clone()),
            ("CNI_NETNS", container.path.clone()),
            ("CNI_IFNAME", "eth0".to_string()),
            ("CNI_PATH", self.dir().join("bin").display().to_string()),
            (
                "CNI_ARGS",
                format!(
                    "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME={}{}",
                    container.name,
                    uid.unwrap_or_default()
                ),
            ),
        ]
        .into();

        let stdin = config.to_string();
        let version = config["cniVersion"].as_str().unwrap_or_default();
        self.ns
            .run(|| plugin::run(|name| environment.get(name).cloned(), stdin.as_bytes()))
            .unwrap()
            .map_err(|error| error.render(version))
    }

    pub(crate) fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    pub(crate) fn client(&self) -> client::Client {
        client::Client::new(socket_path(&self.dir.path().join("run")))
    }

    pub(crate) fn lease_count(&self) -> usize {
        let files = fs::read_dir(self.dir.path().join("data/cni/leases")).unwrap();
        files
            .filter(|f| f.as_ref().unwrap().file_name() != "last")
            .count()
    }

    pub(crate) fn delete_leases(&self) {
        fs::remove_dir_all(self.dir.path().join("data/cni")).unwrap();
    }

    /// The map of IPv4 host ports, as `nft` lists it.
    pub(crate) fn host_ports(&self) -> String {
        self.run("nft list map ip svcnet-hostport ports").stdout
    }

    pub(crate) fn run(&self, command: &str) -> Output {
        run_in(&self.ns, command)
    }

    pub(crate) fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.run(command).stdout).unwrap()
    }

    pub(crate) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.dir.path().join(path)).unwrap()
    }

    pub(crate) fn exists(&self, path: &str) -> bool {
        self.dir.path().join(path).exists()
    }
}

fn veth_end(name: &str) -> VethEnd<'_> {
    VethEnd {
        name,
        mac: None,
        master: None,
        netns: None,
    }
}

fn local_node(pod_cidrs: &[&str]) -> Arc<ApiNode> {
    let node = json!({
        "metadata": { "name": "n1" },
        "spec": { "podCIDR": pod_cidrs[0], "podCIDRs": pod_cidrs },
        "status": { "addresses": [{ "type": "InternalIP", "address": "172.30.0.11" }] },
    });
    Arc::new(serde_json::from_value(node).unwrap())
}
