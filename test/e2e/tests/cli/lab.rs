//! The lab's own guarantees: several at once, nothing left behind; and the pod network as a container runtime
//! sees it.

use std::io::{BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::pty::openpty;
use nix::sys::signal::Signal;
use svcnet_e2e::{Lab, LabGuard, binary, svcnet, until, wait_until};
use svcnet_netlink::netns::OwnedNetNs;

/// Names under /run/netns and /etc/netns, and processes, that belong to a lab.
fn leftovers(lab: &str) -> Vec<String> {
    let mut leftovers = Vec::new();
    for dir in ["/run/netns", "/etc/netns", "/run/svcnet/labs"] {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name == lab || name.starts_with(&format!("{lab}-")) {
                leftovers.push(entry.path().display().to_string());
            }
        }
    }

    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        let command = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
        let command = String::from_utf8_lossy(&command).replace('\0', " ");
        if command.contains(&format!("/labs/{lab}/")) || command.contains(&format!("{lab}-")) {
            leftovers.push(format!("{}: {command}", process.path().display()));
        }
    }

    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    leftovers.extend(
        mounts
            .lines()
            .filter(|line| line.contains(&format!("/{lab}-")))
            .map(str::to_string),
    );
    leftovers
}

#[test]
fn labs_live_side_by_side_and_leave_nothing() {
    let name;
    let other_name;
    {
        let lab = Lab::up(&["--nodes", "2"]);
        let other = Lab::up(&["--nodes", "1"]);
        name = lab.name().to_string();
        other_name = other.name().to_string();

        lab.pod("web1", "n2", "app=nginx");
        other.pod("web1", "n1", "app=nginx");
        assert_eq!(
            lab.state()["members"].as_array().unwrap().len(),
            4,
            "n1, n2, client, web1: {}",
            lab.state()
        );
        assert_eq!(other.kubectl(&["get", "nodes", "-o", "name"]).text(), "node/n1");
        assert_eq!(
            lab.kubectl(&["get", "nodes", "-o", "name"]).text(),
            "node/n1\nnode/n2"
        );

        let again = svcnet(&["lab", "up", "--name", &name]);
        assert!(again.ok && again.out.contains("already"), "{again:?}");

        // A binary of that name installed on the host may be another version.
        let which = lab.exec("n2", &["sh", "-c", "readlink -f $(command -v svcnet)"]);
        assert_eq!(Path::new(which.text()), binary().canonicalize().unwrap());
        assert!(lab.exec("web1", &["svcnet", "--version"]).ok);
        assert!(Path::new("/run/netns").join(format!("{name}-n2")).exists());
        assert!(!leftovers(&name).is_empty());
    }

    assert_eq!(leftovers(&name), [""; 0]);
    assert_eq!(leftovers(&other_name), [""; 0]);

    let down_again = svcnet(&["lab", "down", "--name", &name]);
    assert!(
        down_again.ok,
        "taking down a lab that does not exist is not an error: {down_again:?}"
    );
}

/// A lab that was killed half-way through is taken down like any other.
#[test]
fn a_lab_whose_processes_were_all_killed_goes_down() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");

    for member in lab.state()["members"].as_array().unwrap() {
        let Some(pids) = member["pids"].as_array() else {
            continue;
        };
        for pid in pids.iter().filter_map(serde_json::Value::as_i64) {
            let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).unwrap());
            nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
        }
    }

    let name = lab.name().to_string();
    drop(lab);
    assert_eq!(leftovers(&name), [""; 0]);
}

/// Set for the test that [`assert_nothing_outlives`] kills.
const IS_CHILD: &str = "SVCNET_E2E_VICTIM";

#[test]
fn a_killed_test_leaves_no_lab() {
    if std::env::var_os(IS_CHILD).is_some() {
        let lab = Lab::up(&["--nodes", "1"]);
        eprintln!("{}", lab.name());
        // Blocks until this process is killed, or its parent exits.
        std::io::stdin().read_line(&mut String::new()).unwrap();
        return;
    }

    assert_nothing_outlives("cli::lab::a_killed_test_leaves_no_lab");
}

#[test]
fn a_killed_test_leaves_no_namespace() {
    if std::env::var_os(IS_CHILD).is_some() {
        let netns = OwnedNetNs::unique("e2e-killed").unwrap();
        // The signal does not reach this process. `leftovers` finds it by its name.
        let mut command = Command::new("sleep");
        command
            .arg0(format!("{}-daemon", netns.name()))
            .arg("300")
            .process_group(0);
        let mut daemon = netns.run(|| command.spawn()).unwrap().unwrap();

        eprintln!("{}", netns.name());
        std::io::stdin().read_line(&mut String::new()).unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
        return;
    }

    assert_nothing_outlives("cli::lab::a_killed_test_leaves_no_namespace");
}

/// Runs a test until it prints the name of its lab or namespace, and then kills its process group.
fn assert_nothing_outlives(test: &str) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(IS_CHILD, "1")
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let name = lines.next().unwrap().unwrap();
    assert!(!leftovers(&name).is_empty(), "{name:?} does not exist");

    let group = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    nix::sys::signal::killpg(group, Signal::SIGKILL).unwrap();
    child.wait().unwrap();
    wait_until(&format!("{name} is gone"), || leftovers(&name).is_empty());
}

/// Scenario 28: pods on different nodes reach each other by address without translation, and large packets
/// fit.
#[test]
fn pods_reach_each_other_across_nodes() {
    let lab = Lab::up(&[]);
    lab.web();
    let web1 = lab.pod_ip("web1");
    let web2 = lab.pod_ip("web2");

    let client_ip = lab.curl("web1", &format!("http://{web2}/clientip"));
    assert!(client_ip.text().starts_with(&web1), "{client_ip:?} is not {web1}");
    assert_eq!(
        lab.curl("web2", &format!("http://{web1}/hostname")).text(),
        "web1"
    );

    let ping = lab.exec(
        "web1",
        &["ping", "-c", "3", "-W", "2", "-M", "do", "-s", "1422", &web2],
    );
    assert!(ping.text().contains(" 0% packet loss"), "{ping:?}");
    let ping = lab.exec("n1", &["ping", "-c", "1", "-W", "2", &web2]);
    assert!(ping.ok, "{ping:?}");

    // Outside hosts see the node's address, since they have no route to pods.
    let bin = svcnet_e2e::binary();
    let respond = [
        bin.to_str().unwrap(),
        "pod",
        "respond",
        "--name",
        "outside",
        "--container-port",
        "8080",
    ];
    let mut outside = lab.exec_command("client", &respond).spawn().unwrap();
    wait_until("the outside answers, and sees the node", || {
        lab.curl("web1", "http://172.30.0.100:8080/clientip")
            .out
            .starts_with("172.30.0.12:")
    });

    outside.kill().unwrap();
    outside.wait().unwrap();
}

fn pod_ipv6(lab: &Lab, pod: &str) -> String {
    lab.value(&format!("pod/{pod}"), "{.status.podIPs[1].ip}")
        .unwrap()
}

/// Dual-stack: IPv6 between pods on one node and on two, for names, and towards the outside.
#[test]
fn slow_a_dual_stack_lab_has_both_families_everywhere() {
    let single = Lab::up(&["--nodes", "1"]);
    let refused = svcnet(&["lab", "up", "--name", single.name(), "--dual-stack"]);
    assert!(!refused.ok && refused.err.contains("without IPv6"), "{refused:?}");
    drop(single);

    let lab = Lab::up(&["--dual-stack"]);
    lab.web();
    lab.pod("neighbour", "n2", "app=other");
    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: nginx}\n\
         spec: {ipFamilyPolicy: RequireDualStack, selector: {app: nginx}, ports: [{port: 80}]}\n",
    );

    for (from, to) in [("web1", "web2"), ("web1", "neighbour"), ("n1", "web2")] {
        // Several times: a first packet may take another path than later ones.
        for _ in 0..5 {
            let response = lab.curl(from, &format!("http://[{}]/hostname", pod_ipv6(&lab, to)));
            assert_eq!(response.text(), to, "from {from}");
        }
    }

    let client_ip = lab.curl("web1", &format!("http://[{}]/clientip", pod_ipv6(&lab, "web2")));
    assert!(
        client_ip
            .text()
            .starts_with(&format!("[{}]:", pod_ipv6(&lab, "web1"))),
        "{client_ip:?}"
    );

    let service = lab.value("svc/nginx", "{.spec.clusterIPs[1]}").unwrap();
    let name = "nginx.default.svc.cluster.local";
    assert_eq!(lab.dig("web2", &["AAAA", name]).concat(), service);
    let over_v6 = lab.exec("web2", &["dig", "@fd00:10:96::a", "+short", "AAAA", name]);
    assert_eq!(over_v6.text(), service);
    lab.reaches("neighbour", &format!("http://[{service}]/"), &["web1", "web2"]);

    let ping = lab.exec("web1", &["ping", "-c", "1", "-W", "5", "fd00:172:30::100"]);
    assert!(
        ping.ok,
        "outside hosts have no route to pods except through the node: {ping:?}"
    );
}

/// Scenario 28, with the plugin called as a container runtime would.
#[test]
fn a_cni_call_makes_a_pod() {
    let lab = Lab::up(&["--nodes", "2"]);
    let bin = svcnet_e2e::binary();
    let bin = bin.to_str().unwrap();

    let members = lab.state()["members"].as_array().unwrap().clone();
    let node = members.iter().find(|member| member["name"] == "n2").unwrap();
    let socket = format!("{}/cni.sock", node["runDir"].as_str().unwrap());
    let config =
        serde_json::json!({"cniVersion": "1.1.0", "name": "svcnet", "type": "svcnet", "socket": socket});

    let sandbox = OwnedNetNs::unique("cni").unwrap();
    let path = svcnet_netlink::netns::path_of(sandbox.name()).unwrap();
    let call_with = |command: &str, config: &serde_json::Value| {
        let script = format!(
            "CNI_COMMAND={command} CNI_CONTAINERID=abc123 CNI_NETNS={} CNI_IFNAME=eth0 \
             CNI_PATH=/opt/cni/bin \
             CNI_ARGS='IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=made' {bin} cni <<<'{config}'",
            path.display()
        );
        lab.exec("n2", &["bash", "-c", &script])
    };
    let call = |command: &str| call_with(command, &config);

    let added = call("ADD");
    let result: serde_json::Value = serde_json::from_str(added.text()).unwrap();
    let cidr = result["ips"][0]["address"].as_str().unwrap();
    let address = cidr.split('/').next().unwrap().to_string();
    assert!(address.starts_with("10.244."), "{result}");
    assert_eq!(result["dns"]["nameservers"][0], "10.96.0.10");

    until("the pod has its address", || {
        (lab.value("pod/made", "{.status.podIP}")? == address).then_some(())
    });
    assert_eq!(lab.value("pod/made", "{.spec.nodeName}").as_deref(), Some("n2"));
    assert!(
        lab.exec("n1", &["ping", "-c", "1", "-W", "5", &address]).ok,
        "the pod answers from another node"
    );

    let mut checked = config.clone();
    checked["prevResult"] = result;
    let check = call_with("CHECK", &checked);
    assert!(check.ok, "{check:?}");

    let twice = call("ADD");
    assert!(!twice.ok && twice.out.contains("\"code\""), "{twice:?}");

    for _ in 0..2 {
        let deleted = call("DEL");
        assert!(deleted.ok, "{deleted:?}");
    }
    assert!(!lab.exec("n1", &["ping", "-c", "1", "-W", "1", &address]).ok);

    let version = call("VERSION");
    assert!(version.text().contains("1.1.0"), "{version:?}");
}

/// A lab for which the test runs `lab up` itself.
struct StartingLab {
    name: String,
    up: std::process::Child,
    terminal: Option<OwnedFd>,
    _guard: LabGuard,
}

impl StartingLab {
    fn new(name: &str) -> Self {
        let name = format!("t{}{name}", std::process::id());
        let guard = LabGuard::new(&name);
        let terminal = openpty(None, None).unwrap();
        // The child must not inherit this end, or it would stay open. Clones are closed on exec.
        let master = terminal.master.try_clone().unwrap();
        drop(terminal.master);

        // The test itself may run under `nohup`.
        let up = Command::new("env")
            .arg("--default-signal=HUP")
            .arg(binary())
            .args(["lab", "up", "--lab", &name])
            .stdout(Stdio::null())
            .stderr(terminal.slave)
            .spawn()
            .unwrap();
        wait_until("the lab has a directory", || {
            Path::new("/run/svcnet/labs").join(&name).exists()
        });

        Self {
            name,
            up,
            terminal: Some(master),
            _guard: guard,
        }
    }

    fn signal(&self, signal: Signal) {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.up.id()).unwrap());
        nix::sys::signal::kill(pid, signal).unwrap();
    }
}

impl Drop for StartingLab {
    fn drop(&mut self) {
        _ = self.up.kill();
        _ = self.up.wait();
    }
}

#[test]
fn an_interrupted_up_leaves_nothing() {
    for (signal, status) in [(Signal::SIGINT, 130), (Signal::SIGHUP, 129)] {
        let mut lab = StartingLab::new("int");
        if signal == Signal::SIGHUP {
            // Its output fails from now on.
            lab.terminal = None;
        }
        lab.signal(signal);
        assert_eq!(lab.up.wait().unwrap().code(), Some(status));
        assert_eq!(leftovers(&lab.name), [""; 0]);
    }
}

#[test]
fn a_second_up_waits_for_a_lab_that_is_starting() {
    let mut lab = StartingLab::new("two");
    // Stopped half-way, so that it stays in the starting state while the test checks it.
    lab.signal(Signal::SIGSTOP);
    let listed = svcnet(&["lab", "list", &lab.name]);
    assert!(listed.text().contains("is starting (process "), "{listed:?}");
    let stopped = svcnet(&["lab", "node", "stop", "--lab", &lab.name, "n2"]);
    assert!(stopped.err.contains("is starting (process "), "{stopped:?}");

    let mut second = Command::new(binary())
        .args(["lab", "up", "--lab", &lab.name])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut first_line = String::new();
    BufReader::new(second.stderr.as_mut().unwrap())
        .read_line(&mut first_line)
        .unwrap();
    lab.signal(Signal::SIGCONT);
    assert!(first_line.contains("waiting for it"), "{first_line}");

    let second = second.wait_with_output().unwrap();
    let out = String::from_utf8_lossy(&second.stdout).into_owned();
    assert!(second.status.success() && out.contains("is already up"), "{out}");
    assert!(lab.up.wait().unwrap().success());
}

/// Each command that cannot do its work explains the problem in the lab's terms, and suggests the next
/// command.
#[test]
fn refusals_name_the_remedy() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    let assert_refused = |args: &[&str], words: &str| {
        let ran = svcnet(&[&["lab", "--lab", lab.name()], args].concat());
        assert!(!ran.ok && ran.err.contains(words), "{args:?}: {ran:?}");
    };

    let run = ["pod", "run", "web2", "--node"];
    assert_refused(
        &[&run[..], &["n7"]].concat(),
        "has no node n7: it has 2, n1 to n2",
    );
    assert_refused(
        &[&run[..], &["n2", "--label", "app"]].concat(),
        "--label <KEY=VALUE>",
    );
    assert_refused(&["node", "cut", "web1"], "web1 has no cable");
    assert_refused(&["exec", "web9", "true"], "has no web9; `svcnet lab list`");

    let start = format!("`svcnet lab node start --lab {} n2`", lab.name());
    assert!(lab.lab(&["node", "stop"], &["n2"]).ok);
    assert_refused(&["exec", "web1", "true"], &start);
    assert_refused(&[&run[..], &["n2"]].concat(), &start);

    let missing = svcnet(&["lab", "exec", "--lab", "nolab", "n1", "true"]);
    assert!(
        missing
            .err
            .contains("there is no lab nolab: `svcnet lab up --lab nolab`"),
        "{missing:?}"
    );
}

/// What new users type first, on nodes outside a lab.
#[test]
fn creating_a_pod_without_a_kubelet_warns() {
    let lab = Lab::up(&["--nodes", "1", "--agent-arg=--lab-pods="]);
    let created = lab.kubectl(&["run", "x", "--image=nginx"]);
    assert!(
        created.ok && created.err.contains("Warning: svcnet runs no containers"),
        "{created:?}"
    );
    wait_until("the Pod has an Event", || {
        let described = lab.kubectl(&["describe", "pod", "x"]);
        described.out.contains("svcnet runs no containers")
    });
}
