//! The keeper: what a node serves between two processes, and when it stops doing so.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_e2e::{Lab, binary, until, wait_until};
use svcnet_netlink::descriptors;
use svcnet_netlink::netns::NetNs;

use crate::operations::lease_renewal;

const TIMEOUT: Duration = Duration::from_secs(60);
const INGRESS: &str = "172.30.0.12:10080";
const SERVER_INGRESS: &str = "172.30.0.11:10080";
const NODE_PORT: &str = "172.30.0.12:30080";
/// Reaches the pod only while it is an endpoint, and without the agent of its node.
const OTHER_NODE_PORT: &str = "172.30.0.11:30080";
const OBJECTS: &str = "
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {type: NodePort, selector: {app: echo}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: echo}
spec: {defaultBackend: {service: {name: echo, port: {number: 80}}}}
";

/// A lab whose node n2 has these flags, and a pod that accepts upgrades and then echoes lines.
fn lab_with(mode: &str, flags: &[&str]) -> Lab {
    let flags: Vec<String> = flags.iter().map(|flag| format!("--agent-arg={flag}")).collect();
    let args: Vec<&str> = flags.iter().map(String::as_str).chain(["--nodes", "2"]).collect();
    let lab = Lab::up_with_proxy_mode(mode, &args);
    lab.pod("echo", "n2", "app=echo");

    let netns = NetNs::open(&lab.namespace("echo")).unwrap();
    let listener = netns.run(|| TcpListener::bind("0.0.0.0:8080")).unwrap().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || echo(&stream));
        }
    });

    lab.apply(OBJECTS);
    for address in [INGRESS, NODE_PORT, OTHER_NODE_PORT] {
        until(&format!("{address} answers"), || Tunnel::open(&lab, address));
    }
    lab
}

fn echo(mut stream: &TcpStream) -> std::io::Result<u64> {
    let mut reader = BufReader::new(stream);
    read_head(&mut reader);
    stream.write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")?;
    std::io::copy(&mut reader, &mut stream)
}

fn read_head(reader: &mut impl std::io::BufRead) -> Vec<String> {
    let lines = reader.lines().map_while(Result::ok);
    lines.take_while(|line| !line.is_empty()).collect()
}

/// An upgraded connection to the pod.
struct Tunnel(BufReader<TcpStream>);

impl Tunnel {
    fn open(lab: &Lab, address: &str) -> Option<Self> {
        let address: SocketAddr = address.parse().unwrap();
        let netns = NetNs::open(&lab.namespace("client")).unwrap();
        let connect = || TcpStream::connect_timeout(&address, Duration::from_secs(10));
        let mut stream = netns.run(connect).unwrap().ok()?;

        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = b"GET / HTTP/1.1\r\nHost: echo.test\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
        stream.write_all(request).ok()?;

        let mut reader = BufReader::new(stream);
        let is_upgraded = read_head(&mut reader).first()?.contains(" 101 ");
        is_upgraded.then_some(Self(reader))
    }

    fn echoes(&mut self) -> bool {
        let mut line = [0; 5];
        let sent = self.0.get_mut().write_all(b"ping\n");
        sent.and_then(|()| self.0.read_exact(&mut line)).is_ok() && line == *b"ping\n"
    }
}

/// Opens a connection on each path, without a retry.
#[track_caller]
fn assert_serves(lab: &Lab, when: &str) -> Vec<Tunnel> {
    assert_eq!(
        lab.dig("n2", &["kubernetes.default.svc.cluster.local"]),
        ["10.96.0.1"],
        "{when}"
    );
    let over_tcp = lab.dig("n2", &["+tcp", "kubernetes.default.svc.cluster.local"]);
    assert_eq!(over_tcp, ["10.96.0.1"], "{when}");

    let open = |address| Tunnel::open(lab, address).unwrap_or_else(|| panic!("{address} fails {when}"));
    [INGRESS, NODE_PORT, OTHER_NODE_PORT].map(open).into()
}

fn run_dir(lab: &Lab) -> PathBuf {
    format!("/run/svcnet/labs/{}/nodes/n2/run", lab.name()).into()
}

/// The keepers of n2 that are running.
fn keepers(lab: &Lab) -> Vec<Pid> {
    let entries = std::fs::read_dir(run_dir(lab).join("handover"))
        .into_iter()
        .flatten();
    let running = entries.flatten().filter_map(|entry| {
        let name = entry.file_name();
        let pid = name.to_str()?.strip_prefix("keeper-")?.parse().ok()?;
        // The socket of a keeper that has exited refuses connections.
        UnixStream::connect(entry.path()).ok()?;
        Some(Pid::from_raw(pid))
    });
    running.collect()
}

/// The agent of n2, until its roles stop.
fn agent(lab: &Lab) -> Option<Pid> {
    let listeners = lab.exec("n2", &["ss", "-Hltnp", "sport = 10249"]);
    let (_, pid) = listeners.text().split_once("pid=")?;
    Some(Pid::from_raw(pid.split(',').next()?.parse().ok()?))
}

/// Also true for a zombie, whose command line is empty.
fn has_exited(pid: Pid) -> bool {
    let command = std::fs::read(format!("/proc/{pid}/cmdline"));
    command.unwrap_or_default().is_empty()
}

/// Starts the agent of n2, and stops it while it waits for the keeper's sockets of the ingress.
fn stop_during_takeover(lab: &Lab) {
    // This function is a proxy between both processes, to delay the reply.
    let path = run_dir(lab).join("handover/ingress");
    let moved = path.with_extension("keeper");
    std::fs::rename(&path, &moved).unwrap();
    let listener = UnixListener::bind(&path).unwrap();
    listener.set_nonblocking(true).unwrap();
    lab.lab(&["node", "start"], &["n2", "--no-wait"]).text();

    let mut successor = until("the agent requests the sockets", || {
        // A connection that only checks for a keeper is closed at once.
        for mut stream in listener.incoming().map_while(Result::ok) {
            stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            if stream.read(&mut [0]).is_err() {
                return Some(stream);
            }
        }
        None
    });
    std::fs::rename(&moved, &path).unwrap();

    let pid = agent(lab).unwrap();
    kill(pid, Signal::SIGTERM).unwrap();
    wait_until("the roles stop", || agent(lab).is_none());

    let mut keeper = UnixStream::connect(&path).unwrap();
    let sockets = descriptors::receive(&keeper).unwrap();
    let sockets: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
    successor.set_read_timeout(Some(TIMEOUT)).unwrap();
    if descriptors::send(&successor, &sockets).is_ok() && successor.read_exact(&mut [0]).is_ok() {
        keeper.write_all(&[0]).unwrap();
    }

    wait_until("the agent exits", || has_exited(pid));
}

fn stop(lab: &Lab) {
    lab.lab(&["node", "stop"], &["n2", "--keep-pods"]).text();
}

fn start(lab: &Lab) {
    lab.lab(&["node", "start"], &["n2"]).text();
}

fn is_ready(lab: &Lab) -> bool {
    let ready = lab.value("node/n2", "{.status.conditions[?(@.type==\"Ready\")].status}");
    ready.as_deref() == Some("True")
}

#[test]
fn a_stopped_agent_serves_until_the_next_one_takes_over() {
    // In userspace mode, the node port depends on the process too.
    let lab = lab_with("userspace", &["--restart-grace-period=10m"]);
    let mut tunnels = assert_serves(&lab, "at first");

    stop(&lab);
    // Four renewals take longer than the Lease lasts.
    for _ in 0..4 {
        let before = lease_renewal(&lab, "n2").unwrap();
        wait_until("the keeper renews the Lease", || {
            lease_renewal(&lab, "n2").unwrap() != before
        });
    }
    assert!(is_ready(&lab));
    tunnels.extend(assert_serves(&lab, "without an agent"));

    // The first keeper still drains while the second one starts and drains.
    start(&lab);
    tunnels.extend(assert_serves(&lab, "after a restart"));
    stop(&lab);
    start(&lab);
    drop(assert_serves(&lab, "after two restarts"));
    assert!(tunnels.iter_mut().all(Tunnel::echoes));
    assert_eq!(keepers(&lab).len(), 2);

    drop(tunnels);
    wait_until("the keepers exit", || keepers(&lab).is_empty());
    assert_serves(&lab, "after the drain");

    stop(&lab);
    stop_during_takeover(&lab);
    assert_serves(&lab, "after a stop during the takeover");

    // A server also has the threads of its store to end before it can fork.
    let mut tunnel = until("the server's ingress answers", || {
        Tunnel::open(&lab, SERVER_INGRESS)
    });
    lab.lab(&["node", "stop"], &["n1", "--keep-pods"]).text();
    assert!(tunnel.echoes());
    assert!(Tunnel::open(&lab, SERVER_INGRESS).is_some());
}

#[test]
fn slow_a_keeper_does_not_stay_forever() {
    let lab = lab_with("nftables", &["--restart-grace-period=10m", "--drain-timeout=1s"]);
    let mut tunnel = Tunnel::open(&lab, INGRESS).unwrap();

    stop(&lab);
    start(&lab);
    wait_until("the drain times out", || !tunnel.echoes());
    wait_until("the keeper exits", || keepers(&lab).is_empty());

    // A hung keeper would block the ports of the next process.
    stop(&lab);
    kill(keepers(&lab)[0], Signal::SIGSTOP).unwrap();
    start(&lab);
    assert_eq!(keepers(&lab), []);
    until("the ingress answers", || Tunnel::open(&lab, INGRESS));

    stop(&lab);
    let run_dir = run_dir(&lab);
    let svcnet = binary();
    let command = [
        svcnet.to_str().unwrap(),
        "stop-keeper",
        "--run-dir",
        run_dir.to_str().unwrap(),
    ];
    assert_eq!(lab.exec("n2", &command).text(), "stopped the keeper");
    assert!(Tunnel::open(&lab, INGRESS).is_none());
    // The keeper has sent clients to other nodes.
    lab.assert_unset("node/n2", "{.metadata.annotations.svcnet\\.io/ingress-ports}");

    lab.lab(
        &["node", "start"],
        &["n2", "--agent-arg=--restart-grace-period=1s"],
    )
    .text();
    stop(&lab);
    wait_until("the node is not ready", || !is_ready(&lab));
    wait_until("the keeper exits", || keepers(&lab).is_empty());
}

/// As the pods of a DaemonSet with `maxSurge` do.
#[test]
fn a_second_process_replaces_the_running_one() {
    let lab = lab_with("nftables", &["--take-over"]);
    let mut tunnels = assert_serves(&lab, "at first");
    let old = agent(&lab).unwrap();
    let command = std::fs::read_to_string(format!("/proc/{old}/cmdline")).unwrap();
    let command: Vec<&str> = command.split_terminator('\0').collect();

    // The lab kills it in the end.
    let mut new = lab
        .exec_command("n2", &command)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();

    wait_until("the new process is ready", || {
        tunnels.extend(assert_serves(&lab, "during the takeover"));
        let listeners = lab.exec("n2", &["ss", "-Hltnp"]).out;
        let is_ready = lab.exec("n2", &["curl", "-sf", "127.0.0.1:10249/readyz"]).ok;
        is_ready && !listeners.contains(&format!("pid={old},"))
    });

    kill(old, Signal::SIGTERM).unwrap();
    drop(assert_serves(&lab, "while the old process drains"));
    assert!(tunnels.iter_mut().all(Tunnel::echoes));

    drop(tunnels);
    wait_until("the old process exits", || has_exited(old));

    assert_serves(&lab, "in the end");
    drop(lab);
    new.wait().unwrap();
}
