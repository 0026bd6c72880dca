//! The role in a network namespace: what the kernel holds, what nft prints, and repair after changes by other
//! programs.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

use std::net::UdpSocket;
use std::process::Command;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};
use svcnet_model::connection_policy::{Client, ConnectionPolicy as _};
use svcnet_model::types::{Pod, Protocol};
use svcnet_netlink::conntrack;
use svcnet_netlink::netns::{NetNs, OwnedNetNs};
use svcnet_netlink::nft::{Family, Socket};
use svcnet_policy::attach::{AttachError, Attacher, Attachment, PodId};
use svcnet_policy::model::ObjectKey;
use svcnet_policy::userspace::Evaluator;
use svcnet_policy::{Config, PolicyRole};
use svcnet_runtime::{Change, Context, Health, Informers};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

const DEADLINE: Duration = Duration::from_secs(60);

/// A role that runs in a namespace with the given objects.
struct Running {
    namespaces: mpsc::Sender<Change<Namespace>>,
    pods: mpsc::Sender<Change<Pod>>,
    policies: mpsc::Sender<Change<NetworkPolicy>>,
    attacher: Attacher,
    evaluator: Evaluator,
    health: Health,
    shutdown: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Running {
    fn start(ns: &NetNs) -> Self {
        let (namespaces, from_namespaces) = mpsc::channel(64);
        let (pods, from_pods) = mpsc::channel(64);
        let (policies, from_policies) = mpsc::channel(64);
        let (health, shutdown) = (Health::default(), CancellationToken::new());
        let (its_health, its_shutdown) = (health.clone(), shutdown.clone());
        let ns = NetNs::open_path(ns.path()).unwrap();
        let (sender, handles) = std::sync::mpsc::channel();
        let thread = thread::spawn(move || {
            ns.enter_this_thread().unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let nowhere = kube::Config::new("http://127.0.0.1:9".parse().unwrap());
                let client = kube::Client::try_from(nowhere).unwrap();
                let context = Context {
                    node_name: "n1".to_string(),
                    informers: Informers::new(client.clone(), None, its_shutdown.clone()),
                    client,
                    health: its_health,
                    shutdown: its_shutdown,
                    data_dir: "/nonexistent".into(),
                    run_dir: "/nonexistent".into(),
                };
                let config = Config {
                    families: vec![Family::Ip, Family::Ip6],
                    relays: false,
                };
                let role =
                    PolicyRole::fed(&config, &context, from_namespaces, from_pods, from_policies).unwrap();
                sender.send((role.attacher(), role.evaluator())).unwrap();
                role.run().await.unwrap();
            });
        });
        let (attacher, evaluator) = handles.recv().unwrap();
        Self {
            namespaces,
            pods,
            policies,
            attacher,
            evaluator,
            health,
            shutdown,
            thread: Some(thread),
        }
    }

    fn all(self, namespaces: &[Value], pods: &[Value], policies: &[Value]) -> Self {
        self.namespaces
            .blocking_send(Change::Reset(objects(namespaces)))
            .unwrap();
        self.pods.blocking_send(Change::Reset(objects(pods))).unwrap();
        self.policies
            .blocking_send(Change::Reset(objects(policies)))
            .unwrap();
        let health = self.health.clone();
        until("the role is ready", || health.report().0);
        self
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shutdown.cancel();
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || thread::panicking());
    }
}

fn objects<K: serde::de::DeserializeOwned>(values: &[Value]) -> Vec<Arc<K>> {
    values
        .iter()
        .map(|value| Arc::new(serde_json::from_value(value.clone()).unwrap()))
        .collect()
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < DEADLINE, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn run(ns: &NetNs, command: &str) -> (bool, String) {
    ns.run(|| {
        let output = Command::new("sh").args(["-c", command]).output().unwrap();
        let text =
            String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        (output.status.success(), text)
    })
    .unwrap()
}

fn pod(name: &str, labels: &Value, addresses: &[&str], node: &str) -> Value {
    let ips: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    json!({
        "metadata": {"name": name, "namespace": "default", "labels": labels, "uid": format!("uid-{name}")},
        "spec": {"nodeName": node, "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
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
                {"from": [{"podSelector": {"matchLabels": {"app": "till"}}}], "ports": [{"port": "http"}, {"port": 80}]},
                {"from": [{"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]}},
                          {"ipBlock": {"cidr": "fd00::/64"}}],
                 "ports": [{"port": 80, "endPort": 90}, {"port": 443}, {"protocol": "SCTP", "port": 5060, "endPort": 5061},
                           {"protocol": "UDP"}]},
            ],
            "egress": [{"to": [{"namespaceSelector": {}}]}, {"to": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]}],
        }),
    )
}

fn cluster() -> [Vec<Value>; 3] {
    [
        vec![json!({"metadata": {"name": "default", "labels": {"team": "a"}}})],
        vec![
            pod("web", &json!({"app": "web"}), &["10.0.0.1", "fd00::1"], "n1"),
            pod("both", &json!({"app": "web", "more": "yes"}), &["10.0.0.2"], "n1"),
            pod("till", &json!({"app": "till"}), &["10.0.1.1", "fd00::2"], "n2"),
        ],
        vec![
            web_policy(),
            policy("more", &json!({"podSelector": {"matchLabels": {"more": "yes"}}})),
        ],
    ]
}

fn namespace() -> OwnedNetNs {
    OwnedNetNs::unique("svcnet-policy").unwrap()
}

#[test]
fn nft_prints_what_the_kernel_holds() {
    let ns = namespace();
    let [namespaces, pods, policies] = cluster();
    let _running = Running::start(&ns).all(&namespaces, &pods, &policies);
    let (ok, text) = run(
        &ns,
        "nft list table ip svcnet-policy && nft -j list ruleset | jq -e .nftables > /dev/null",
    );
    assert!(ok, "{text}");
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
    let (ok, text) = run(&ns, "nft list table ip6 svcnet-policy");
    assert!(
        ok && text.contains("elements = { fd00::/64 }") && text.contains("fd00::1 : jump in/default/web"),
        "{text}"
    );
}

#[test]
fn denied_connections_are_reported_with_their_policies() {
    let (ns, peer) = (namespace(), namespace());
    let [namespaces, pods, policies] = cluster();
    let running = Running::start(&ns).all(&namespaces, &pods, &policies);
    // The node forwards what a client sends to the pod `web`.
    let (ok, text) = run(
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
    assert!(ok, "{text}");
    let (ok, text) = run(
        &peer,
        "ip link set out up && ip addr add 10.9.0.2/24 dev out && ip addr add fd09::2/64 dev out nodad \
         && ip route add default via 10.9.0.1 && ip route add default via fd09::1",
    );
    assert!(ok, "{text}");

    // As a relay evaluates its clients: one is denied, the other allowed.
    for client in ["10.9.0.3", "10.0.1.1"] {
        let client = Client::Address(client.parse().unwrap());
        running
            .evaluator
            .decide(client, "10.0.0.1:80".parse().unwrap(), Protocol::Tcp);
    }
    let mut lines = Vec::new();
    until("both families have a drop", || {
        let send = || {
            for (from, to) in [("0.0.0.0:0", "10.0.0.1:53"), ("[::]:0", "[fd00::1]:54")] {
                _ = std::net::UdpSocket::bind(from).unwrap().send_to(b"x", to);
            }
        };
        peer.run(send).unwrap();
        let recent = ns.run(|| running.evaluator.recent_drops()).unwrap().unwrap();
        lines.clear();
        for flow in recent.drops {
            assert!(!flow.is_egress && !flow.is_from_ingress, "{flow:?}");
            lines.push(format!(
                "{} {} {} {:?}",
                flow.client, flow.protocol, flow.server, flow.policies
            ));
        }
        lines.len() >= 3
    });
    assert_eq!(
        lines,
        [
            r#"10.9.0.3 tcp 10.0.0.1:80 ["default/web"]"#,
            r#"10.9.0.2 udp 10.0.0.1:53 ["default/web"]"#,
            r#"fd09::2 udp [fd00::1]:54 ["default/web"]"#,
        ]
    );

    // Recorded drops are no reason to rebuild the table, and do not break a saved ruleset.
    let handle = || run(&ns, "nft -a list table ip svcnet-policy | head -1").1;
    let first = handle();
    drop(running);
    drop(Running::start(&ns).all(&namespaces, &pods, &policies));
    assert_eq!(handle(), first);
    let (ok, text) = run(
        &ns,
        "saved=$(nft list ruleset) && printf 'flush ruleset\\n%s\\n' \"$saved\" | nft -f -",
    );
    assert!(ok, "{text}");
}

/// Otherwise a host that loads its saved ruleset at boot would start without any firewall rule.
#[test]
fn a_saved_ruleset_loads_again() {
    let ns = namespace();
    let [namespaces, pods, policies] = cluster();
    let running = Running::start(&ns).all(&namespaces, &pods, &policies);
    let addresses = ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap());
    running.attacher.restore(vec![Attachment {
        addresses: addresses.to_vec(),
        ..attachment("web", None, "10.0.0.1")
    }]);
    until("frames of the pod are checked", || {
        let (_, text) = run(&ns, "nft list set bridge svcnet-policy targets6");
        text.contains("veth-web")
    });
    let (ok, text) = run(
        &ns,
        "saved=$(nft list ruleset) && printf 'flush ruleset\\n%s\\n' \"$saved\" | nft -f -",
    );
    assert!(ok, "{text}");
}

#[test]
fn broken_tables_are_rebuilt_and_intact_ones_are_kept() {
    let ns = namespace();
    let [namespaces, pods, policies] = cluster();
    let running = Running::start(&ns).all(&namespaces, &pods, &policies);
    let handle = || run(&ns, "nft -a list table ip svcnet-policy | head -1").1;
    let listing = || run(&ns, "nft list ruleset").1;
    let (first, whole) = (handle(), listing());
    drop(running);
    assert_eq!(handle(), first, "the table stays when the role ends");
    let running = Running::start(&ns).all(&namespaces, &pods, &policies);
    assert_eq!(handle(), first, "intact tables are not rebuilt");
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
        let (ok, text) = run(&ns, change);
        assert!(ok, "{change}: {text}");
        assert_ne!(listing(), whole, "{change}");
        until(change, || listing() == whole);
    }
    // Base chains exist only while they isolate a pod.
    let bases = |text: &str| text.matches("hook postrouting priority filter").count();
    assert_eq!(bases(&whole), 4, "each way in both families:\n{whole}");
    // A new pod is one element more in each set. A deleted policy leaves nothing behind.
    let till2 = pod("till2", &json!({"app": "till"}), &["10.0.1.2"], "n2");
    let [till2] = objects(&[till2]).try_into().ok().unwrap();
    running.pods.blocking_send(Change::Apply(till2)).unwrap();
    until("till2 is there", || listing().contains("10.0.1.2"));
    for gone in &policies {
        let [gone] = objects(std::slice::from_ref(gone)).try_into().ok().unwrap();
        running.policies.blocking_send(Change::Delete(gone)).unwrap();
    }
    until("nothing of the policies is left", || {
        let text = listing();
        !text.contains("default")
            && !text.contains("pods-")
            && !text.contains("timeout")
            && !text.contains("10.0.")
            && text.contains("egress-pods")
            && bases(&text) == 0
    });
}

fn attachment(name: &str, uid: Option<&str>, address: &str) -> Attachment {
    Attachment {
        link: format!("veth-{name}"),
        mac: Some("0a:58:0a:00:00:01".parse().unwrap()),
        addresses: vec![address.parse().unwrap()],
        pod: Some(PodId {
            key: ObjectKey::new("default", name),
            uid: uid.map(str::to_string),
            late: false,
        }),
    }
}

#[test]
fn a_late_pod_starts_and_cannot_communicate_until_the_api_knows_it() {
    let ns = namespace();
    let [namespaces, _, policies] = cluster();
    let running = Running::start(&ns).all(&namespaces, &[], &policies);
    running.attacher.restore(Vec::new());
    let list = |set: &str| run(&ns, &format!("nft list {set}")).1;
    let mut late = attachment("late", Some("uid-of-runtime"), "10.0.0.9");
    if let Some(pod) = &mut late.pod {
        pod.late = true;
    }
    running.attacher.attach(late).unwrap();
    let held = |set: &str| list(&format!("set ip svcnet-policy {set}")).contains("10.0.0.9");
    assert!(held("ingress-pods") && held("egress-pods"));
    let knows = || {
        running
            .attacher
            .knows(&ObjectKey::new("default", "late"), "uid-of-runtime")
    };
    assert!(!knows());

    // The object that the CNI daemon creates has a uid of its own, and gets the runtime's once its labels are
    // complete.
    let mut made = pod("late", &json!({}), &["10.0.0.9"], "n1");
    let send = |value: &Value| {
        let [object] = objects(std::slice::from_ref(value)).try_into().ok().unwrap();
        running.pods.blocking_send(Change::Apply(object)).unwrap();
    };
    send(&made);
    made["metadata"]["labels"] = json!({"app": "web"});
    made["metadata"]["annotations"] = json!({"svcnet.io/runtime-uid": "uid-of-runtime"});
    send(&made);
    until("its policy is in force", || {
        list("map ip svcnet-policy ingress").contains("10.0.0.9 : jump in/default/web")
    });
    assert!(knows());
    made["metadata"]["labels"] = json!({"app": "free"});
    send(&made);
    until("no policy is about it", || {
        !held("ingress-pods") && !held("egress-pods")
    });
}

#[test]
fn a_pod_is_isolated_before_it_starts() {
    let ns = namespace();
    let [namespaces, _, policies] = cluster();
    let mut pending = pod("web", &json!({"app": "web"}), &[], "n1");
    let running = Running::start(&ns).all(&namespaces, &[pending.clone()], &policies);
    running.attacher.restore(Vec::new());
    let list = |set: &str| run(&ns, &format!("nft list {set}")).1;

    // The API knows the pod, but not its address.
    let knows = |name: &str, uid: &str| running.attacher.knows(&ObjectKey::new("default", name), uid);
    assert!(knows("web", "uid-web") && !knows("web", "uid-earlier") && !knows("late", "uid-late"));
    running
        .attacher
        .attach(attachment("web", Some("uid-web"), "10.0.0.1"))
        .unwrap();
    let chains = list("map ip svcnet-policy ingress");
    assert!(chains.contains("10.0.0.1 : jump in/default/web"), "{chains}");
    let pinned = list("set bridge svcnet-policy addresses");
    assert!(
        pinned.contains("\"veth-web\" . 0a:58:0a:00:00:01 . 10.0.0.1"),
        "{pinned}"
    );

    // Without a MAC address, source addresses are not checked.
    let free = Attachment {
        mac: None,
        ..attachment("any", None, "10.0.0.8")
    };
    running.attacher.attach(free).unwrap();
    assert!(!list("set bridge svcnet-policy links").contains("veth-any"));

    // The API does not know this pod, which may not communicate until then.
    let attacher = running.attacher.clone();
    let waiting = thread::spawn(move || attacher.attach(attachment("late", Some("uid-late"), "10.0.0.9")));
    until("the late pod is held", || {
        list("set ip svcnet-policy egress-pods").contains("10.0.0.9")
    });
    assert!(!list("map ip svcnet-policy egress").contains("10.0.0.9") && !waiting.is_finished());
    // An earlier pod of the same name does not count.
    let mut late = pod("late", &json!({"app": "web"}), &[], "n1");
    late["metadata"]["uid"] = json!("uid-earlier");
    let send = |value: &Value| {
        let [object] = objects(std::slice::from_ref(value)).try_into().ok().unwrap();
        running.pods.blocking_send(Change::Apply(object)).unwrap();
    };
    send(&late);
    late["metadata"]["uid"] = json!("uid-late");
    send(&late);
    assert_eq!(waiting.join().unwrap(), Ok(()));
    assert!(list("map ip svcnet-policy egress").contains("10.0.0.9 : jump out/default/web"));

    // A pod that the API never knows has no labels, and no policy applies to it.
    running
        .attacher
        .attach(attachment("podman", None, "10.0.0.20"))
        .unwrap();
    assert!(!list("set ip svcnet-policy ingress-pods").contains("10.0.0.20"));

    // A pod stays isolated when its object is deleted before it has terminated.
    pending["metadata"]["deletionTimestamp"] = json!("2026-11-26T12:00:00Z");
    let [object] = objects(&[pending]).try_into().ok().unwrap();
    running.pods.blocking_send(Change::Delete(object)).unwrap();
    running
        .attacher
        .attach(attachment("podman", None, "10.0.0.20"))
        .unwrap();
    assert!(list("map ip svcnet-policy ingress").contains("10.0.0.1 : jump in/default/web"));
    running.attacher.detach("veth-web");
    until("the address is released", || {
        !list("ruleset").contains("10.0.0.1 ")
    });

    // A pod that the API does not know in time is refused, with the reason.
    let refused = running
        .attacher
        .attach(attachment("nobody", Some("uid-nobody"), "10.0.0.30"));
    assert_eq!(
        refused,
        Err(AttachError::UnknownPod(ObjectKey::new("default", "nobody")))
    );
    until("nothing is left of it", || !list("ruleset").contains("10.0.0.30"));
}

#[test]
fn an_isolated_pod_inherits_no_connection_of_its_address() {
    let ns = namespace();
    let [namespaces, _, policies] = cluster();
    let pending = pod("web", &json!({"app": "web"}), &[], "n1");
    let running = Running::start(&ns).all(&namespaces, &[pending], &policies);
    running.attacher.restore(Vec::new());
    running
        .attacher
        .attach(attachment("any", None, "10.0.0.7"))
        .unwrap();
    let setup = "ip link set lo up && ip address add 10.0.0.1/24 dev lo &&
        ip address add fd00::1 dev lo nodad && ip address add fd00::2 dev lo nodad";
    assert!(run(&ns, setup).0);

    let send = || {
        for (from, to) in [
            ("10.0.0.1", "10.0.0.2"),
            ("10.0.0.2", "10.0.0.1"),
            ("10.0.0.2", "10.0.0.3"),
            ("fd00::1", "fd00::2"),
            ("fd00::2", "fd00::1"),
        ] {
            let socket = ns.run(|| UdpSocket::bind((from, 7000))).unwrap().unwrap();
            socket.send_to(b"x", (to, 7001)).unwrap();
        }
    };
    let flows = || {
        let mut socket = ns.run(Socket::open).unwrap().unwrap();
        [Family::Ip, Family::Ip6].map(|family| {
            let listed = conntrack::list(&mut socket, family, conntrack::UDP, |_| true);
            listed.unwrap().len()
        })
    };
    let mut web = attachment("web", Some("uid-web"), "10.0.0.1");
    web.addresses.push("fd00::1".parse().unwrap());

    send();
    assert_eq!(flows(), [3, 2]);
    running.attacher.attach(web.clone()).unwrap();
    assert_eq!(flows(), [1, 0]);

    // The repair of its link attaches a running pod again.
    send();
    running.attacher.attach(web).unwrap();
    assert_eq!(flows(), [3, 2]);
}
