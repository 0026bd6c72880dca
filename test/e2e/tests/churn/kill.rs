//! A node's agent is killed at random moments while everything changes. Each time, the kernel must converge
//! to the state that a new proxy would derive from the API alone.

use std::collections::HashSet;
use std::fmt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use svcnet_e2e::{Lab, wait_until};
use svcnet_netlink::netns::NetNs;
use svcnet_proxy::{Engine, Nftables, Settings, Update};
use svcnet_runtime::Change;

use crate::churn::api::{Api, SERVICES, SLICES};
use crate::churn::env_count;

const TARGET_NODE: &str = "n2";
/// Number of Services that change all the time.
const SERVICE_COUNT: u64 = 24;
/// Number of concurrent writers.
const WRITERS: u64 = 4;
/// The agent is killed within this time after its start, while it is starting, converging or following
/// changes.
const LIFETIME_MS_MAX: u64 = 700;

/// Marsaglia's xorshift, which picks moments and changes. A failure prints the seed.
struct Random {
    state: u64,
}

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.below(choices.len() as u64)).unwrap()]
    }
}

/// Makes one change for a writer, which has its own Services: usually to a slice, sometimes it deletes a
/// Service or replaces it by another of the same name.
fn make_change(api: &Api, writer: u64, random: &mut Random) {
    let name = format!("s{}", random.below(SERVICE_COUNT / WRITERS) * WRITERS + writer);
    if random.below(6) == 0 {
        api.delete(SERVICES, &name);
        if random.below(6) > 0 {
            api.apply(SERVICES, &service(&name, random));
        }
        return;
    }

    let family = random.pick(&[4, 6]);
    let slice_name = format!("{name}-{family}");
    if random.below(12) == 0 {
        api.delete(SLICES, &slice_name);
    } else {
        api.apply(SLICES, &slice(&slice_name, &name, family, random));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ServiceType {
    ClusterIp,
    NodePort,
    LoadBalancer,
}

impl ServiceType {
    fn as_str(self) -> &'static str {
        match self {
            Self::ClusterIp => "ClusterIP",
            Self::NodePort => "NodePort",
            Self::LoadBalancer => "LoadBalancer",
        }
    }
}

fn service(name: &str, random: &mut Random) -> Value {
    let kind = random.pick(&[
        ServiceType::ClusterIp,
        ServiceType::NodePort,
        ServiceType::LoadBalancer,
    ]);
    let mut spec = json!({
        "type": kind.as_str(),
        "ipFamilyPolicy": "RequireDualStack",
        "internalTrafficPolicy": random.pick(&["Cluster", "Local"]),
        "sessionAffinity": random.pick(&["None", "None", "ClientIP"]),
        "ports": [
            {"name": "tcp", "port": 80, "protocol": "TCP"},
            {"name": "udp", "port": 53, "protocol": "UDP"},
        ],
    });
    if kind != ServiceType::ClusterIp {
        spec["externalTrafficPolicy"] = random.pick(&["Cluster", "Local"]).into();
    }
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
}

fn slice(name: &str, service: &str, family: u8, random: &mut Random) -> Value {
    let mut endpoints = Vec::new();
    for host in 1..=12 {
        let state = random.below(8);
        if state < 4 {
            continue;
        }

        let address = if family == 4 {
            format!("10.244.77.{host}")
        } else {
            format!("fd00:10:244:77::{host}")
        };
        endpoints.push(json!({
            "addresses": [address],
            "nodeName": random.pick(&["n1", "n2", "n3"]),
            "conditions": {"ready": state > 5, "serving": state > 4, "terminating": state <= 5},
        }));
    }

    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": service}},
        "addressType": format!("IPv{family}"),
        "ports": [
            {"name": "tcp", "port": 8080, "protocol": "TCP"},
            {"name": "udp", "port": 5353, "protocol": "UDP"},
        ],
        "endpoints": endpoints,
    })
}

/// Writes a Service and its slice, and waits until they are in the target node's kernel: its agent has then
/// seen all earlier changes.
fn wait_for_marker(lab: &Lab, api: &Api, number: usize) {
    let name = format!("marker-{number}");
    let ports = json!([{ "name": "tcp", "port": 80, "protocol": "TCP" }]);
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"ports": ports},
    });

    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": ports,
        "endpoints": [{"addresses": ["10.244.77.200"]}],
    });

    api.apply(SERVICES, &service);
    api.apply(SLICES, &slice);
    wait_until(&format!("the kernel of {TARGET_NODE} holds {name}"), || {
        let rules = rules(lab);
        let comment = format!("\"default/{name}:tcp\"");
        rules
            .lines()
            .filter(|line| line.contains(&comment))
            .any(|line| line.contains(": 10.244.77.200 . 80"))
    });

    api.delete(SLICES, &name);
    api.delete(SERVICES, &name);
    wait_until(&format!("the kernel of {TARGET_NODE} forgets {name}"), || {
        !rules(lab).contains(&format!("\"default/{name}:"))
    });
}

/// The target node's ruleset.
fn rules(lab: &Lab) -> String {
    let netns = NetNs::open(&lab.namespace(TARGET_NODE)).unwrap();
    let listed = netns.run(|| Command::new("nft").args(["list", "ruleset"]).output());
    let listed = listed.unwrap().unwrap();
    assert!(listed.status.success(), "{listed:?}");
    String::from_utf8(listed.stdout).unwrap()
}

/// A process that is stopped until this is dropped.
struct PauseGuard(Pid);

impl PauseGuard {
    /// Stops the target node's agent, if it is running.
    fn pause_agent(lab: &Lab) -> Option<Self> {
        let state = lab.state();
        let members = state["members"].as_array().unwrap();
        let node = members
            .iter()
            .find(|member| member["name"] == TARGET_NODE)
            .unwrap();
        let pid = node["pid"].as_i64()?;

        let pid = Pid::from_raw(i32::try_from(pid).unwrap());
        kill(pid, Signal::SIGSTOP).unwrap();
        Some(Self(pid))
    }
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// What a newly started proxy changes in the kernel.
#[derive(Debug)]
struct Diff {
    operations: usize,
    removed_lines: Vec<String>,
    added_lines: Vec<String>,
}

impl fmt::Display for Diff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "gone: {:#?}\nnew: {:#?}", self.removed_lines, self.added_lines)
    }
}

/// The kernel's state is read in several requests, between which the agent must change nothing: it still
/// cleans up a second after a change.
fn diff_with_new_proxy(lab: &Lab, api: &Api) -> Diff {
    let _paused = PauseGuard::pause_agent(lab);

    let services = parse_items(&api.get("/api/v1/services"));
    let slices = parse_items(&api.get("/apis/discovery.k8s.io/v1/endpointslices"));
    let node = parse_items(&api.get(&format!(
        "/api/v1/nodes?fieldSelector=metadata.name%3D{TARGET_NODE}"
    )));

    let settings = Settings {
        service_cidrs: ["10.96.0.0/12", "fd00:10:96::/112"]
            .map(|net| net.parse().unwrap())
            .to_vec(),
        node_local: ["10.96.0.10", "fd00:10:96::a"]
            .map(|ip| ip.parse().unwrap())
            .to_vec(),
        ..Settings::default()
    };
    let pods = ["10.244.0.0/16", "fd00:10:244::/48"].map(|net| net.parse().unwrap());

    let netns = NetNs::open(&lab.namespace(TARGET_NODE)).unwrap();
    let before = rules(lab);
    let backend = netns
        .run(|| Nftables::open(&pods, &settings.service_cidrs).unwrap())
        .unwrap();

    let mut engine = Engine::new(TARGET_NODE, settings, Box::new(backend));
    engine.apply_change(Update::Node(Change::Reset(node)));
    engine.apply_change(Update::Services(Change::Reset(services)));
    engine.apply_change(Update::Slices(Change::Reset(slices)));
    let report = engine.sync().unwrap();
    let after = rules(lab);

    Diff {
        operations: report.operations,
        removed_lines: missing_lines(&before, &after),
        added_lines: missing_lines(&after, &before),
    }
}

fn parse_items<K: serde::de::DeserializeOwned>(list: &Value) -> Vec<Arc<K>> {
    let items = list["items"].as_array().unwrap().iter().cloned();
    items
        .map(|item| Arc::new(serde_json::from_value(item).unwrap()))
        .collect()
}

/// The lines of `text` that are not in `other`.
fn missing_lines(text: &str, other: &str) -> Vec<String> {
    let known: HashSet<&str> = other.lines().map(str::trim).collect();
    let lines = text.lines().map(str::trim).filter(|line| !known.contains(line));
    lines.map(str::to_string).collect()
}

fn kill_agent(lab: &Lab) {
    let stop = lab.lab(
        &["node", "stop"],
        &[TARGET_NODE, "--signal", "KILL", "--keep-pods"],
    );
    assert!(stop.ok, "{stop:?}");
}

fn start_agent(lab: &Lab) {
    let started = lab.lab(&["node", "start"], &[TARGET_NODE, "--no-wait"]);
    assert!(started.ok, "{started:?}");
}

#[test]
fn slow_a_killed_agent_leaves_nothing_wrong() {
    let kills = env_count("SVCNET_CHURN_KILLS", 10);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let seed = (u64::from(now.subsec_nanos()) << 32) | now.as_secs() | 1;

    let lab = Lab::up(&["--dual-stack"]);
    let api = Api::connect(&lab);
    let mut random = Random { state: seed };
    for number in 0..SERVICE_COUNT {
        api.apply(SERVICES, &service(&format!("s{number}"), &mut random));
    }

    let mut changes = 0;
    for round in 0..kills {
        let stop = AtomicBool::new(false);
        let seed = random.state;
        changes += std::thread::scope(|scope| {
            let api = &api;
            let stop = &stop;
            let writers: Vec<_> = (0..WRITERS)
                .map(|writer| scope.spawn(move || write_until_stopped(api, stop, writer, seed)))
                .collect();

            std::thread::sleep(Duration::from_millis(random.below(LIFETIME_MS_MAX)));
            kill_agent(&lab);
            // The agent must catch up with changes made while it is down.
            std::thread::sleep(Duration::from_millis(random.below(50)));
            start_agent(&lab);
            std::thread::sleep(Duration::from_millis(random.below(100)));

            stop.store(true, Ordering::SeqCst);
            writers
                .into_iter()
                .map(|writer| writer.join().unwrap())
                .sum::<usize>()
        });

        wait_for_marker(&lab, &api, round);
        let diff = diff_with_new_proxy(&lab, &api);
        assert_eq!(diff.operations, 0, "kill {round}, seed {seed}: {diff}");
    }
    println!("{kills} kills during {changes} changes");

    // Check that the comparison does detect a difference.
    kill_agent(&lab);
    api.apply(SERVICES, &service("unheard-of", &mut random));
    let diff = diff_with_new_proxy(&lab, &api);
    assert!(diff.operations > 0, "{diff}");
    assert!(
        diff.added_lines
            .iter()
            .any(|line| line.contains("default/unheard-of")),
        "{diff}"
    );

    start_agent(&lab);
}

/// Makes changes until `stop` is set; returns their number.
fn write_until_stopped(api: &Api, stop: &AtomicBool, writer: u64, seed: u64) -> usize {
    let mut random = Random {
        state: seed.wrapping_add(writer) | (1 << 63),
    };
    let mut changes = 0;
    while !stop.load(Ordering::SeqCst) {
        make_change(api, writer, &mut random);
        changes += 1;
    }
    changes
}
