//! Containers come and go on two nodes whose agents are killed repeatedly: no two containers get the same
//! address, and nothing is left behind in the end. `SVCNET_CNI_PODS` sets their number.

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};
use svcnet_e2e::chain::{Attached, Chain, dir};
use svcnet_e2e::{Lab, until, wait_until};
use svcnet_netlink::netns::OwnedNetNs;

const NODES: [&str; 2] = ["n2", "n3"];
/// Concurrent runtimes on each node.
const WORKERS: usize = 4;
/// Longest life of an agent.
const LIFETIME_MS_MAX: u64 = 900;
/// How long a runtime retries without an answer. Generous: machines can be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Marsaglia's xorshift. A failure prints the seed.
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

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// Which container has which address, as the runtimes know it.
#[derive(Default)]
struct Ledger {
    holders: Mutex<HashMap<String, String>>,
    kills: AtomicUsize,
    next_pod: AtomicUsize,
    failed_calls: AtomicUsize,
}

impl Ledger {
    fn record_allocation(&self, address: &str, container_id: &str) {
        let previous = self
            .holders
            .lock()
            .unwrap()
            .insert(address.to_string(), container_id.to_string());
        assert_eq!(previous, None, "{address}, given to {container_id}, is in use");
    }

    fn record_release(&self, address: &str) {
        self.holders.lock().unwrap().remove(address);
    }
}

#[test]
fn slow_killed_agents_lose_and_leak_nothing() {
    let pods = std::env::var("SVCNET_CNI_PODS").ok();
    let pods: usize = pods.map_or(40, |text| text.parse().expect("SVCNET_CNI_PODS must be a number"));
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let seed = (u64::from(now.subsec_nanos()) << 20) | 1;
    println!("seed {seed}");

    let lab = Lab::up(&["--dual-stack"]);
    let before = NODES.map(|node| wait_until_stable(&lab, node));
    let ledger = Ledger::default();
    let done = AtomicBool::new(false);

    thread::scope(|scope| {
        let lab = &lab;
        let ledger = &ledger;
        let done = &done;
        let killer = scope.spawn(move || kill_loop(lab, ledger, done, Random { state: seed }));

        let workers: Vec<_> = (0..NODES.len() * WORKERS)
            .map(|n| {
                let node = NODES[n % NODES.len()];
                let random = Random {
                    state: seed + n as u64 + 1,
                };
                scope.spawn(move || run_runtime(lab, ledger, node, pods, random))
            })
            .collect();

        let results: Vec<_> = workers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        done.store(true, Ordering::SeqCst);
        killer.join().unwrap();
        for result in results {
            result.unwrap();
        }
    });

    let kills = ledger.kills.load(Ordering::SeqCst);
    let failed_calls = ledger.failed_calls.load(Ordering::SeqCst);
    println!("{pods} pods, {kills} kills, {failed_calls} calls that found no agent or lost it");
    assert!(kills > 0);

    for (node, before) in NODES.iter().zip(before) {
        // The agent finds forgotten containers when it starts.
        kill_agent(&lab, node);
        start_agent(&lab, node);
        wait_until(&format!("no lease is left on {node}"), || {
            leases(&lab, node).is_empty()
        });
        until(&format!("{node} is as it was"), || {
            let now = observe(&lab, node);
            if now == before {
                return Some(());
            }

            eprintln!("{node}: {now:?} instead of {before:?}");
            thread::sleep(Duration::from_secs(1));
            None
        });
    }

    wait_until("no Pod object is left", || {
        let listed = lab.kubectl(&[
            "get",
            "pods",
            "-A",
            "-l",
            "svcnet.io/created-by=cni",
            "-o",
            "name",
        ]);
        listed.ok && listed.out.trim().is_empty()
    });
}

/// The kernel objects of a node, as sorted lines.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeState {
    links: String,
    ipv4_routes: String,
    tables: String,
    ipv6_local_routes: String,
}

/// Like [`observe`], once the node has settled: it has its routes to Services and to all other nodes' pods,
/// which appear after its bridge and their Nodes.
fn wait_until_stable(lab: &Lab, node: &str) -> NodeState {
    let mut previous = None;
    until(&format!("{node} has its routes and has settled"), || {
        let listed = lab.kubectl(&["get", "nodes", "-o", "jsonpath={.items[*].spec.podCIDR}"]);
        let now = observe(lab, node);
        let cidrs: Vec<&str> = listed.out.split_whitespace().collect();
        let has_pod_routes = cidrs.len() == 3 && cidrs.iter().all(|cidr| now.ipv4_routes.contains(cidr));
        let is_complete = has_pod_routes && now.ipv4_routes.contains("10.96.0.0/12");
        let is_unchanged = previous
            .replace(now.clone())
            .is_some_and(|previous| previous == now);

        if is_complete && is_unchanged {
            return Some(now);
        }
        eprintln!("{node} has not settled: {now:?}; pod CIDRs: {listed:?}");
        thread::sleep(Duration::from_secs(1));
        None
    })
}

fn observe(lab: &Lab, node: &str) -> NodeState {
    let chain = Chain::of(lab, node, "1.0.0");
    let links = output(&chain, "ip -br link");
    let mut links: Vec<&str> = links
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    links.sort_unstable();

    NodeState {
        links: links.join("\n"),
        ipv4_routes: sort_lines(&output(&chain, "ip -4 route show table all")),
        tables: sort_lines(&output(&chain, "nft list tables")),
        ipv6_local_routes: sort_lines(&output(&chain, "ip -6 route show table local proto 117")),
    }
}

/// Runs a command on the node of a chain.
fn output(chain: &Chain, command: &str) -> String {
    let mut words = command.split(' ');
    let output = chain
        .node
        .run(|| Command::new(words.next().unwrap()).args(words).output());
    String::from_utf8(output.unwrap().unwrap().stdout).unwrap()
}

fn sort_lines(text: &str) -> String {
    let mut lines: Vec<&str> = text.lines().map(str::trim).collect();
    lines.sort_unstable();
    lines.join("\n")
}

fn leases(lab: &Lab, node: &str) -> Vec<String> {
    let leases = dir(lab, node, "dataDir").join("cni/leases");
    let names = std::fs::read_dir(leases)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    let names = names.map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| name != "last").collect()
}

fn kill_agent(lab: &Lab, node: &str) {
    let stop = lab.lab(&["node", "stop"], &[node, "--signal", "KILL", "--keep-pods"]);
    assert!(stop.ok, "{stop:?}");
}

fn start_agent(lab: &Lab, node: &str) {
    let started = lab.lab(&["node", "start"], &[node, "--no-wait"]);
    assert!(started.ok, "{started:?}");
}

fn kill_loop(lab: &Lab, ledger: &Ledger, done: &AtomicBool, mut random: Random) {
    while !done.load(Ordering::SeqCst) {
        thread::sleep(Duration::from_millis(100 + random.below(LIFETIME_MS_MAX)));
        let node = NODES[usize::try_from(random.below(2)).unwrap()];
        kill_agent(lab, node);
        ledger.kills.fetch_add(1, Ordering::SeqCst);
        thread::sleep(Duration::from_millis(random.below(200)));
        start_agent(lab, node);
    }
}

/// Adds and removes containers, keeping a few attached at any time.
fn run_runtime(lab: &Lab, ledger: &Ledger, node: &str, pods: usize, mut random: Random) {
    let chain = Chain::of(lab, node, "1.0.0");
    let mut running: Vec<Container> = Vec::new();

    loop {
        let number = ledger.next_pod.fetch_add(1, Ordering::SeqCst);
        if number >= pods {
            break;
        }

        running.push(Container::launch(&chain, ledger, node, number, &mut random));
        while running.len() > 3 || (!running.is_empty() && random.one_in(3)) {
            let index = usize::try_from(random.below(running.len() as u64)).unwrap();
            running.swap_remove(index).stop(&chain, ledger, &mut random);
        }
    }

    for container in running {
        container.stop(&chain, ledger, &mut random);
    }
}

struct Container {
    container: Attached,
    netns: OwnedNetNs,
    result: Value,
    addresses: Vec<String>,
}

impl Container {
    fn launch(chain: &Chain, ledger: &Ledger, node: &str, number: usize, random: &mut Random) -> Self {
        let netns = OwnedNetNs::unique("e2e-churn").unwrap();
        let mut container = Attached::pod(&format!("churn-{number}"), Path::new(netns.path()));
        let mut runtime = serde_json::Map::new();
        if random.one_in(2) {
            let mapping = json!({ "hostPort": 20_000 + number, "containerPort": 80, "protocol": "tcp" });
            runtime.insert("portMappings".into(), json!([mapping]));
        }
        if random.one_in(4) {
            let limit = json!({ "egressRate": 100_000_000, "egressBurst": 10_000_000 });
            runtime.insert("bandwidth".into(), limit);
        }
        container.runtime = runtime.into();

        let result = retry(&format!("ADD of churn-{number} on {node}"), || {
            // Delete after a failed ADD and then retry, as real runtimes do.
            chain.add(&container).inspect_err(|_| {
                ledger.failed_calls.fetch_add(1, Ordering::SeqCst);
                let _ = chain.del(&container, &Value::Null);
            })
        });

        let ips = result["ips"].as_array().unwrap().iter();
        let addresses: Vec<String> = ips
            .map(|ip| ip["address"].as_str().unwrap().to_string())
            .collect();
        assert_eq!(addresses.len(), 2, "{result}");
        for address in &addresses {
            ledger.record_allocation(address, &container.id);
        }

        Self {
            container,
            netns,
            result,
            addresses,
        }
    }

    fn stop(mut self, chain: &Chain, ledger: &Ledger, random: &mut Random) {
        for address in &self.addresses {
            ledger.record_release(address);
        }
        if random.one_in(8) {
            // The runtime forgets the container: DEL is never called.
            return;
        }

        if random.one_in(3) {
            drop(self.netns);
            self.container.netns = String::new();
        }

        retry(&format!("DEL of {}", self.container.id), || {
            chain.del(&self.container, &self.result).inspect_err(|_| {
                ledger.failed_calls.fetch_add(1, Ordering::SeqCst);
            })
        });
    }
}

fn retry<T>(what: &str, mut call: impl FnMut() -> Result<T, Value>) -> T {
    let started = Instant::now();
    loop {
        match call() {
            Ok(value) => return value,
            Err(error) => assert!(started.elapsed() < TIMEOUT, "{what}: {error}"),
        }
        thread::sleep(Duration::from_millis(50));
    }
}
