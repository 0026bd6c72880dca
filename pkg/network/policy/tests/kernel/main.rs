//! Runs the role in a network namespace: the kernel's tables, nft's output, and repair after changes by other
//! programs.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod pods;
mod tiers;

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};
use svcnet_model::connection_policy::{Client, ConnectionPolicy as _};
use svcnet_model::types::{Pod, Protocol};
use svcnet_netlink::netns::{NetNs, OwnedNetNs};
use svcnet_netlink::nft::Family;
use svcnet_policy::attach::{Attacher, Attachment, PodId};
use svcnet_policy::domains::Domains;
use svcnet_policy::drops::DroppedFlow;
use svcnet_policy::model::ObjectKey;
use svcnet_policy::tiers::PolicyUpdate;
use svcnet_policy::userspace::Evaluator;
use svcnet_policy::{Config, PolicyRole};
use svcnet_poll::wait_until;
use svcnet_runtime::{Change, Context, Health, Informers};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// A role that runs in a namespace with the given objects.
struct RunningRole {
    namespaces: mpsc::Sender<Change<Namespace>>,
    pods: mpsc::Sender<Change<Pod>>,
    policies: mpsc::Sender<Change<NetworkPolicy>>,
    cluster_policies: mpsc::Sender<PolicyUpdate>,
    domains: Domains,
    attacher: Attacher,
    evaluator: Evaluator,
    health: Health,
    shutdown: CancellationToken,
    thread: Option<JoinHandle<()>>,
    /// Deleted once the role has stopped.
    own_run_dir: Option<tempfile::TempDir>,
}

impl RunningRole {
    fn start(ns: &NetNs) -> Self {
        let run_dir = tempfile::tempdir().unwrap();
        let mut running = Self::start_in(ns, run_dir.path());
        running.own_run_dir = Some(run_dir);
        running
    }

    fn start_in(ns: &NetNs, run_dir: &Path) -> Self {
        let run_dir = run_dir.to_path_buf();
        let (cluster_policies, from_cluster_policies) = mpsc::channel(64);
        let (namespaces, from_namespaces) = mpsc::channel(64);
        let (pods, from_pods) = mpsc::channel(64);
        let (policies, from_policies) = mpsc::channel(64);
        let health = Health::default();
        let shutdown = CancellationToken::new();

        let role_health = health.clone();
        let role_shutdown = shutdown.clone();
        let ns = NetNs::open_path(ns.path()).unwrap();
        let (sender, handles) = std::sync::mpsc::channel();
        let thread = thread::spawn(move || {
            ns.enter_this_thread().unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let unreachable = kube::Config::new("http://127.0.0.1:9".parse().unwrap());
                let client = kube::Client::try_from(unreachable).unwrap();

                let context = Context {
                    node_name: "n1".to_string(),
                    informers: Informers::new(client.clone(), None, role_shutdown.clone()),
                    client,
                    health: role_health,
                    shutdown: role_shutdown,
                    data_dir: "/nonexistent".into(),
                    run_dir,
                };
                let config = Config {
                    families: vec![Family::Ip, Family::Ip6],
                    relays: false,
                };

                let role =
                    PolicyRole::from_channels(&config, &context, from_namespaces, from_pods, from_policies)
                        .unwrap()
                        .with_cluster_policies(from_cluster_policies)
                        .with_dns(&["10.96.0.10".parse().unwrap()], &"10.0.0.0/16".parse().unwrap());
                sender
                    .send((role.attacher(), role.evaluator(), role.domains()))
                    .unwrap();
                role.run().await.unwrap();
            });
        });

        let (attacher, evaluator, domains) = handles.recv().unwrap();
        Self {
            namespaces,
            pods,
            policies,
            cluster_policies,
            domains,
            attacher,
            evaluator,
            health,
            shutdown,
            thread: Some(thread),
            own_run_dir: None,
        }
    }

    /// Sends the initial lists, and waits until the role is ready.
    fn with_objects(self, cluster: &Cluster) -> Self {
        self.namespaces
            .blocking_send(Change::Reset(objects(&cluster.namespaces)))
            .unwrap();
        self.pods
            .blocking_send(Change::Reset(objects(&cluster.pods)))
            .unwrap();
        self.policies
            .blocking_send(Change::Reset(objects(&cluster.policies)))
            .unwrap();
        self.cluster_policies
            .blocking_send(PolicyUpdate::Changed(Change::Reset(objects(
                &cluster.cluster_policies,
            ))))
            .unwrap();

        wait_until("the role is ready", || {
            let (is_ready, _) = self.health.report();
            is_ready
        });
        self
    }

    fn knows(&self, name: &str, uid: &str) -> bool {
        self.attacher.knows(&ObjectKey::new("default", name), uid)
    }

    fn apply_pod(&self, pod: &Value) {
        self.pods.blocking_send(Change::Apply(object(pod))).unwrap();
    }
}

impl Drop for RunningRole {
    fn drop(&mut self) {
        self.shutdown.cancel();
        let result = self.thread.take().unwrap().join();
        assert!(result.is_ok() || thread::panicking());
    }
}

fn object<K: serde::de::DeserializeOwned>(value: &Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value.clone()).unwrap())
}

fn objects<K: serde::de::DeserializeOwned>(values: &[Value]) -> Vec<Arc<K>> {
    values.iter().map(object).collect()
}

struct Output {
    success: bool,
    /// Standard output, and then standard error.
    text: String,
}

fn run(ns: &NetNs, command: &str) -> Output {
    ns.run(|| {
        let output = Command::new("sh").args(["-c", command]).output().unwrap();
        let text =
            String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        Output {
            success: output.status.success(),
            text,
        }
    })
    .unwrap()
}

#[track_caller]
fn run_successfully(ns: &NetNs, command: &str) -> String {
    let Output { success, text } = run(ns, command);
    assert!(success, "{command}: {text}");
    text
}

fn nft_list(ns: &NetNs, object: &str) -> String {
    run(ns, &format!("nft list {object}")).text
}

fn is_in_set(ns: &NetNs, set: &str, address: &str) -> bool {
    nft_list(ns, &format!("set ip svcnet-policy {set}")).contains(address)
}

/// The first line of the IPv4 table's listing, with the handle that changes when the table is rebuilt.
fn table_handle(ns: &NetNs) -> String {
    run(ns, "nft -a list table ip svcnet-policy | head -1").text
}

fn base_chain_count(listing: &str) -> usize {
    listing.matches("hook postrouting priority filter").count()
}

fn pod(name: &str, labels: &Value, addresses: &[&str], node: &str) -> Value {
    let ips: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    json!({
        "metadata": {
            "name": name,
            "namespace": "default",
            "labels": labels,
            "uid": format!("uid-{name}"),
        },
        "spec": {
            "nodeName": node,
            "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}],
        },
        "status": {"phase": "Running", "podIPs": ips},
    })
}

fn policy(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec})
}

fn web_policy() -> Value {
    policy(
        "web",
        &json!({
            "podSelector": {"matchLabels": {"app": "web"}},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [
                {
                    "from": [{"podSelector": {"matchLabels": {"app": "till"}}}],
                    "ports": [{"port": "http"}, {"port": 80}],
                },
                {
                    "from": [
                        {"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]}},
                        {"ipBlock": {"cidr": "fd00::/64"}},
                    ],
                    "ports": [
                        {"port": 80, "endPort": 90},
                        {"port": 443},
                        {"protocol": "SCTP", "port": 5060, "endPort": 5061},
                        {"protocol": "UDP"},
                    ],
                },
            ],
            "egress": [
                {"to": [{"namespaceSelector": {}}]},
                {"to": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]},
            ],
        }),
    )
}

struct Cluster {
    namespaces: Vec<Value>,
    pods: Vec<Value>,
    policies: Vec<Value>,
    cluster_policies: Vec<Value>,
}

fn cluster() -> Cluster {
    Cluster {
        namespaces: vec![json!({"metadata": {"name": "default", "labels": {"team": "a"}}})],
        pods: vec![
            pod("web", &json!({"app": "web"}), &["10.0.0.1", "fd00::1"], "n1"),
            pod("both", &json!({"app": "web", "more": "yes"}), &["10.0.0.2"], "n1"),
            pod("till", &json!({"app": "till"}), &["10.0.1.1", "fd00::2"], "n2"),
        ],
        policies: vec![
            web_policy(),
            policy("more", &json!({"podSelector": {"matchLabels": {"more": "yes"}}})),
        ],
        cluster_policies: Vec::new(),
    }
}

fn namespace() -> OwnedNetNs {
    OwnedNetNs::unique("svcnet-policy").unwrap()
}

#[test]
fn nft_prints_what_the_kernel_holds() {
    let ns = namespace();
    let cluster = cluster();
    let _running = RunningRole::start(&ns).with_objects(&cluster);

    let text = run_successfully(
        &ns,
        "nft list table ip svcnet-policy && nft -j list ruleset | jq -e .nftables > /dev/null",
    );
    for line in [
        "type filter hook postrouting priority filter; policy accept;",
        "type filter hook postrouting priority filter + 1; policy accept;",
        "ct reply ip saddr @ingress-pods goto ingress-pods comment \"isolated pods\"",
        "ct state invalid,untracked ip daddr @ingress-pods goto ingress-pods",
        "ct original ip saddr @relays accept comment \"relays of other nodes\"",
        "fib saddr type local accept comment \"from the pod's own node\"",
        "ct original ip saddr . ct reply ip saddr @egress-selves accept comment \"from the pod to itself\"",
        "ct original ip saddr vmap @egress comment \"the pod's policies\"",
        "10.0.0.1 : jump in/default/web",
        "ct protocol tcp ct reply proto-src 80 accept comment \"from pods app=till in default, tcp 80\"",
        "ct protocol tcp ct reply ip saddr . ct reply proto-src @named-tcp-http accept",
        "ct protocol sctp ct reply proto-src 5060-5061 accept",
        "elements = { 80-90, 443 }",
        "elements = { 192.0.2.0/25 }",
        "elements = { 0.0.0.0/0 }",
        "10.0.0.1 . 8080",
    ] {
        assert!(text.contains(line), "{line}\n{text}");
    }

    let text = run_successfully(&ns, "nft list table ip6 svcnet-policy");
    assert!(text.contains("elements = { fd00::/64 }"), "{text}");
    assert!(text.contains("fd00::1 : jump in/default/web"), "{text}");
}

fn send_denied_datagrams() {
    for (from, to) in [("0.0.0.0:0", "10.0.0.1:53"), ("[::]:0", "[fd00::1]:54")] {
        _ = UdpSocket::bind(from).unwrap().send_to(b"x", to);
    }
}

/// A connection that the ingress rules of the policy `web` have denied.
fn denied_by_web(client: &str, protocol: Protocol, server: &str) -> DroppedFlow {
    DroppedFlow {
        client: client.parse().unwrap(),
        is_from_ingress: false,
        server: server.parse().unwrap(),
        protocol,
        is_egress: false,
        age_ms: 0,
        policies: vec!["default/web".to_string()],
    }
}

#[test]
fn denied_connections_are_reported_with_their_policies() {
    let ns = namespace();
    let peer = namespace();
    let cluster = cluster();
    let running = RunningRole::start(&ns).with_objects(&cluster);

    // The node forwards a client's packets to the pod `web`.
    run_successfully(
        &ns,
        &format!(
            "ip link add in type veth peer name out netns {} && ip link add pod type veth peer name pod-end \
             && for link in in pod pod-end; do ip link set $link up; done \
             && ip addr add 10.9.0.1/24 dev in && ip addr add fd09::1/64 dev in nodad \
             && ip route add 10.0.0.1 dev pod && ip route add fd00::1 dev pod \
             && sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1",
            peer.path().display()
        ),
    );
    run_successfully(
        &peer,
        "ip link set out up && ip addr add 10.9.0.2/24 dev out && ip addr add fd09::2/64 dev out nodad \
         && ip route add default via 10.9.0.1 && ip route add default via fd09::1",
    );

    // Evaluate two clients as a relay does: the first is denied, and the second allowed.
    for client in ["10.9.0.3", "10.0.1.1"] {
        let client = Client::Address(client.parse().unwrap());
        running
            .evaluator
            .decide(client, "10.0.0.1:80".parse().unwrap(), Protocol::Tcp);
    }

    let mut drops = Vec::new();
    wait_until("both families have a drop", || {
        peer.run(send_denied_datagrams).unwrap();
        drops = ns
            .run(|| running.evaluator.recent_drops())
            .unwrap()
            .unwrap()
            .drops;
        drops.len() >= 3
    });

    // The age depends on the machine's speed.
    for flow in &mut drops {
        flow.age_ms = 0;
    }
    assert_eq!(
        drops,
        [
            denied_by_web("10.9.0.3", Protocol::Tcp, "10.0.0.1:80"),
            denied_by_web("10.9.0.2", Protocol::Udp, "10.0.0.1:53"),
            denied_by_web("fd09::2", Protocol::Udp, "[fd00::1]:54"),
        ]
    );

    // Recorded drops are no reason to rebuild the table, and do not break a saved ruleset.
    let first = table_handle(&ns);
    drop(running);
    drop(RunningRole::start(&ns).with_objects(&cluster));
    assert_eq!(table_handle(&ns), first);
    run_successfully(
        &ns,
        "saved=$(nft list ruleset) && printf 'flush ruleset\\n%s\\n' \"$saved\" | nft -f -",
    );
}

/// Otherwise a host that loads its saved ruleset at boot would start without any firewall rule.
#[test]
fn a_saved_ruleset_loads_again() {
    let ns = namespace();
    let cluster = cluster();
    let running = RunningRole::start(&ns).with_objects(&cluster);

    let addresses = ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap());
    running.attacher.restore(vec![Attachment {
        addresses: addresses.to_vec(),
        ..attachment("web", None, "10.0.0.1")
    }]);
    wait_until("frames of the pod are checked", || {
        nft_list(&ns, "set bridge svcnet-policy targets6").contains("veth-web")
    });

    run_successfully(
        &ns,
        "saved=$(nft list ruleset) && printf 'flush ruleset\\n%s\\n' \"$saved\" | nft -f -",
    );
}

#[test]
fn broken_tables_are_rebuilt_and_intact_ones_are_kept() {
    let ns = namespace();
    let cluster = cluster();
    let running = RunningRole::start(&ns).with_objects(&cluster);
    let first = table_handle(&ns);
    let complete = nft_list(&ns, "ruleset");

    drop(running);
    assert_eq!(table_handle(&ns), first, "the table stays when the role ends");

    let running = RunningRole::start(&ns).with_objects(&cluster);
    assert_eq!(table_handle(&ns), first, "intact tables are not rebuilt");

    for change in [
        "nft flush ruleset",
        "nft flush table ip6 svcnet-policy",
        "nft delete element ip svcnet-policy ingress-pods { 10.0.0.1 }",
        "nft flush chain ip svcnet-policy in/default/web",
        "nft flush chain ip svcnet-policy ingress",
        "nft flush chain ip6 svcnet-policy egress && nft delete chain ip6 svcnet-policy egress",
        "nft add rule ip svcnet-policy in/default/more accept",
        "nft add chain ip svcnet-policy mine",
        "nft insert rule ip svcnet-policy ingress-drops accept",
    ] {
        run_successfully(&ns, change);
        assert_ne!(nft_list(&ns, "ruleset"), complete, "{change}");
        wait_until(change, || nft_list(&ns, "ruleset") == complete);
    }

    // Base chains exist only while they isolate a pod.
    assert_eq!(
        base_chain_count(&complete),
        4,
        "each way in both families:\n{complete}"
    );

    // A new pod is one element more in each set. A deleted policy leaves nothing behind.
    let till2 = pod("till2", &json!({"app": "till"}), &["10.0.1.2"], "n2");
    running.apply_pod(&till2);
    wait_until("till2 is there", || nft_list(&ns, "ruleset").contains("10.0.1.2"));

    for policy in &cluster.policies {
        running
            .policies
            .blocking_send(Change::Delete(object(policy)))
            .unwrap();
    }
    wait_until("nothing of the policies is left", || {
        let text = nft_list(&ns, "ruleset");
        !text.contains("default")
            && !text.contains("pods-")
            && !text.contains("timeout")
            && !text.contains("10.0.")
            && text.contains("egress-pods")
            && base_chain_count(&text) == 0
    });
}

fn attachment(name: &str, uid: Option<&str>, address: &str) -> Attachment {
    Attachment {
        link: format!("veth-{name}"),
        mac: Some("0a:58:0a:00:00:01".parse().unwrap()),
        addresses: vec![address.parse().unwrap()],
        pod: Some(PodId::new(
            ObjectKey::new("default", name),
            uid.map(str::to_string),
            false,
        )),
    }
}
