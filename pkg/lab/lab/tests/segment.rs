//! The segment in the kernel: members reach each other until a cable is cut, and deletion leaves nothing.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test that cannot go on has failed"
)]

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use svcnet_lab::exec::Sandbox;
use svcnet_lab::names::{LabName, Member, Stack};
use svcnet_lab::plan::LabPlan;
use svcnet_lab::site::Site;
use svcnet_lab::state::{LabDir, LabRecord, StateError};
use svcnet_lab::{down, process, router, segment, state};
use svcnet_netlink::netns::{self, NetNs};
use svcnet_poll::wait_until;

/// Waits for the end of its input, which only the test holds open, and then removes the namespaces and files
/// of the lab `$0`, whose state is in the directory `$1`.
const CLEANUP: &str = r#"
read -r _
for path in /run/netns/"$0"-*; do
  ip netns delete "${path##*/}"
done
rm -rf /etc/netns/"$0"-* "${1:?}/${0:?}""#;

/// A segment without processes, removed when dropped or when the test is killed.
struct Segment {
    name: LabName,
    cleanup: Child,
}

impl Segment {
    fn new(name: &str, nodes: u32) -> Self {
        Self::with_sites(name, nodes, &[])
    }

    fn with_sites(name: &str, nodes: u32, sites: &[&str]) -> Self {
        let sites: Vec<Site> = sites.iter().map(|site| site.parse().unwrap()).collect();
        let name: LabName = format!("{name}{}", std::process::id()).parse().unwrap();
        let record = LabRecord {
            name: name.clone(),
            nodes,
            sites: sites.try_into().unwrap(),
            stack: Stack::Dual,
            binary: "/bin/false".into(),
            server_args: Vec::new(),
            agent_args: Vec::new(),
        };

        let dir = LabDir::of(&name);
        dir.claim().unwrap();
        let cleanup = Command::new("sh")
            .args(["-c", CLEANUP, name.as_str(), state::LABS_DIR])
            // Test runners and terminals send their signals to the test's whole process group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let segment = Self { name, cleanup };
        dir.write_record(&record).unwrap();
        segment::build(&LabPlan::of(&record).unwrap()).unwrap();
        segment
    }

    fn sandbox(&self, member: &str) -> Sandbox {
        let member: Member = member.parse().unwrap();
        Sandbox::open(&self.name.netns(&member), &member.to_string()).unwrap()
    }

    fn socket(&self, member: &str, address: &str) -> UdpSocket {
        let netns = NetNs::open(&self.name.netns(&member.parse().unwrap())).unwrap();
        let socket = netns.run(|| UdpSocket::bind(address)).unwrap().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        socket
    }

    fn pings(&self, from: &str, to: &str) -> bool {
        let mut ping = Command::new("ping");
        ping.args(["-c", "1", "-W", "1", to])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.sandbox(from)
            .spawn(&mut ping)
            .unwrap()
            .wait()
            .unwrap()
            .success()
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        let result = down::down(&self.name);
        // The script must not hide what `down` has left.
        _ = self.cleanup.kill();
        _ = self.cleanup.wait();

        if !std::thread::panicking() {
            result.unwrap();
        }
    }
}

#[test]
fn members_reach_each_other_until_a_cable_is_cut() {
    let segment = Segment::new("cable", 2);
    wait_until("n1 reaches n2", || segment.pings("n1", "172.30.0.12"));
    wait_until("the client reaches n1", || segment.pings("client", "172.30.0.11"));
    wait_until("and over IPv6", || segment.pings("client", "fd00:172:30::11"));

    let n2: Member = "n2".parse().unwrap();
    segment::set_cable(&segment.name, &n2, false).unwrap();
    assert_eq!(segment::cut_cables(&segment.name), ["n2"]);
    assert!(!segment.pings("n1", "172.30.0.12"));
    assert!(segment.pings("client", "172.30.0.11"), "other cables are whole");

    segment::set_cable(&segment.name, &n2, true).unwrap();
    wait_until("n1 reaches n2 again", || segment.pings("n1", "172.30.0.12"));
    assert!(segment::cut_cables(&segment.name).is_empty());
}

/// The source address that `receiver` observes for packets sent to `to`.
fn observed_source(sender: &UdpSocket, to: &str, receiver: &UdpSocket) -> SocketAddr {
    let mut from = None;
    wait_until("a packet arrives", || {
        // Discard late copies of an earlier packet.
        while receiver.recv(&mut [0]).is_ok() {}
        _ = sender.send_to(b"x", to);
        from = receiver.recv_from(&mut [0]).ok().map(|(_, from)| from);
        from.is_some()
    });
    from.unwrap()
}

#[test]
fn routers_hide_their_sites() {
    let lab = Segment::with_sites("site", 4, &["home=2", "shop=1,strict"]);
    let server = lab.socket("n1", "0.0.0.0:4000");
    let home = lab.socket("n2", "0.0.0.0:5000");
    let shop = lab.socket("n4", "0.0.0.0:5000");

    let to = "172.30.0.11:4000";
    assert_eq!(
        observed_source(&home, to, &server).to_string(),
        "172.30.0.101:5000"
    );
    assert_eq!(
        observed_source(&server, "172.30.0.101:5000", &home).to_string(),
        to
    );

    let ports = [4001, 4002, 4003].map(|port| {
        let to = format!("172.30.0.11:{port}");
        observed_source(&shop, &to, &lab.socket("n1", &to)).port()
    });
    assert_ne!(ports, [5000; 3], "a strict router chooses ports");

    wait_until("neighbours reach each other", || lab.pings("n2", "192.168.1.13"));
    wait_until("IPv6 leaves the site", || lab.pings("n2", "fd00:172:30::11"));
    assert!(!lab.pings("n2", "192.168.1.14"), "another site");
    assert!(!lab.pings("client", "172.30.0.101"), "routers admit nothing");

    let new_address = router::renumber(&lab.name, &"home".parse().unwrap()).unwrap();
    assert_eq!(new_address.to_string(), "172.30.0.121");
    assert_eq!(
        observed_source(&home, to, &server).to_string(),
        "172.30.0.121:5000"
    );

    for member in ["n3", "shop"] {
        segment::set_cable(&lab.name, &member.parse().unwrap(), false).unwrap();
    }
    assert_eq!(segment::cut_cables(&lab.name), ["shop", "n3"]);
    assert_eq!(down::down(&lab.name).unwrap().unwrap().namespaces, 8);
}

#[test]
fn a_command_in_a_member_has_its_name_and_its_resolver() {
    let segment = Segment::new("box", 1);
    let netns = segment.name.netns(&Member::Client);
    let resolv_conf = svcnet_lab::exec::resolv_conf_of(&netns);
    std::fs::create_dir_all(resolv_conf.parent().unwrap()).unwrap();
    std::fs::write(&resolv_conf, "nameserver 10.96.0.10\n").unwrap();

    let mut command = Command::new("sh");
    command
        .args(["-c", "hostname; cat /etc/resolv.conf"])
        .stdout(Stdio::piped());
    let child = segment.sandbox("client").spawn(&mut command).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        "client\nnameserver 10.96.0.10\n"
    );

    // Nothing of it is visible outside.
    assert_ne!(
        std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
        "nameserver 10.96.0.10\n"
    );

    let name = segment.name.clone();
    drop(segment);
    assert!(!resolv_conf.exists(), "it goes with the lab");
    assert!(!state::labs().contains(&name));
}

#[test]
fn down_removes_all_processes_and_half_created_labs() {
    let segment = Segment::new("half", 1);
    let mut sleeper = Command::new("sleep");
    sleeper.arg("1000");
    let mut child = segment.sandbox("n1").spawn(&mut sleeper).unwrap();

    let id = NetNs::open(&segment.name.netns(&"n1".parse().unwrap()))
        .unwrap()
        .id()
        .unwrap();
    let inside = process::inside(&[id]);
    assert_eq!(
        inside.iter().map(|p| p.pid).collect::<Vec<_>>(),
        [i32::try_from(child.id()).unwrap()]
    );

    assert!(!LabDir::of(&segment.name).is_complete());
    assert!(matches!(
        LabDir::of(&segment.name).claim(),
        Err(StateError::Exists(_))
    ));

    let removed = down::down(&segment.name).unwrap().unwrap();
    assert_eq!(removed.processes, 1);
    assert_eq!(removed.namespaces, 3);
    assert!(!child.wait().unwrap().success());

    let prefix = format!("{}-", segment.name);
    assert!(
        !netns::list()
            .unwrap()
            .iter()
            .any(|name| name.starts_with(&prefix))
    );
    assert_eq!(down::down(&segment.name).unwrap(), None, "again is no error");
}
