//! Pods are isolated before they start.

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use svcnet_netlink::conntrack;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::nft::{Family, Socket};
use svcnet_policy::attach::{AttachError, Attachment, PodId};
use svcnet_policy::model::ObjectKey;
use svcnet_poll::wait_until;
use svcnet_runtime::Change;

use crate::{
    Cluster, RunningRole, attachment, cluster, is_in_set, namespace, nft_list, object, pod, run_successfully,
    table_handle,
};

#[test]
fn a_late_pod_starts_and_cannot_communicate_until_the_api_knows_it() {
    let ns = namespace();
    let cluster = Cluster {
        pods: Vec::new(),
        ..cluster()
    };
    let running = RunningRole::start(&ns).with_objects(&cluster);
    running.attacher.restore(Vec::new());

    let mut late = attachment("late", Some("uid-of-runtime"), "10.0.0.9");
    if let Some(pod) = &mut late.pod {
        *pod = PodId::new(pod.key.clone(), pod.uid.clone(), true);
    }
    running.attacher.attach(late).unwrap();
    assert!(is_in_set(&ns, "ingress-pods", "10.0.0.9"));
    assert!(is_in_set(&ns, "egress-pods", "10.0.0.9"));
    assert!(!running.knows("late", "uid-of-runtime"));

    // The object that the CNI daemon creates has a uid of its own, and gets the runtime's once its labels are
    // complete.
    let mut created = pod("late", &json!({}), &["10.0.0.9"], "n1");
    running.apply_pod(&created);
    created["metadata"]["labels"] = json!({"app": "web"});
    created["metadata"]["annotations"] = json!({"svcnet.io/runtime-uid": "uid-of-runtime"});
    running.apply_pod(&created);
    wait_until("its policy is in force", || {
        nft_list(&ns, "map ip svcnet-policy ingress").contains("10.0.0.9 : jump in/default/web")
    });
    assert!(running.knows("late", "uid-of-runtime"));

    created["metadata"]["labels"] = json!({"app": "free"});
    running.apply_pod(&created);
    wait_until("no policy is about it", || {
        !is_in_set(&ns, "ingress-pods", "10.0.0.9") && !is_in_set(&ns, "egress-pods", "10.0.0.9")
    });
}

#[test]
fn a_pod_is_isolated_before_it_starts() {
    let ns = namespace();
    let mut pending = pod("web", &json!({"app": "web"}), &[], "n1");
    let cluster = Cluster {
        pods: vec![pending.clone()],
        ..cluster()
    };
    let running = RunningRole::start(&ns).with_objects(&cluster);
    running.attacher.restore(Vec::new());

    // The API knows the pod, but not its address.
    assert!(running.knows("web", "uid-web"));
    assert!(!running.knows("web", "uid-earlier"));
    assert!(!running.knows("late", "uid-late"));

    running
        .attacher
        .attach(attachment("web", Some("uid-web"), "10.0.0.1"))
        .unwrap();
    let chains = nft_list(&ns, "map ip svcnet-policy ingress");
    assert!(chains.contains("10.0.0.1 : jump in/default/web"), "{chains}");
    let addresses = nft_list(&ns, "set bridge svcnet-policy addresses");
    assert!(
        addresses.contains("\"veth-web\" . 0a:58:0a:00:00:01 . 10.0.0.1"),
        "{addresses}"
    );

    // Without a MAC address, source addresses are not checked.
    let free = Attachment {
        mac: None,
        ..attachment("any", None, "10.0.0.8")
    };
    running.attacher.attach(free).unwrap();
    assert!(!nft_list(&ns, "set bridge svcnet-policy links").contains("veth-any"));

    // The API does not know this pod, which may not communicate until then.
    let attacher = running.attacher.clone();
    let waiting = thread::spawn(move || attacher.attach(attachment("late", Some("uid-late"), "10.0.0.9")));
    wait_until("the late pod is held", || {
        nft_list(&ns, "set ip svcnet-policy egress-pods").contains("10.0.0.9")
    });
    assert!(!nft_list(&ns, "map ip svcnet-policy egress").contains("10.0.0.9"));
    assert!(!waiting.is_finished());

    // An earlier pod of the same name does not count.
    let mut late = pod("late", &json!({"app": "web"}), &[], "n1");
    late["metadata"]["uid"] = json!("uid-earlier");
    running.apply_pod(&late);
    late["metadata"]["uid"] = json!("uid-late");
    running.apply_pod(&late);
    assert_eq!(waiting.join().unwrap(), Ok(()));
    assert!(nft_list(&ns, "map ip svcnet-policy egress").contains("10.0.0.9 : jump out/default/web"));

    // A pod that the API never knows has no labels, and no policy applies to it.
    running
        .attacher
        .attach(attachment("podman", None, "10.0.0.20"))
        .unwrap();
    assert!(!nft_list(&ns, "set ip svcnet-policy ingress-pods").contains("10.0.0.20"));

    // A pod stays isolated when its object is deleted before it has terminated.
    pending["metadata"]["deletionTimestamp"] = json!("2026-11-26T12:00:00Z");
    running
        .pods
        .blocking_send(Change::Delete(object(&pending)))
        .unwrap();
    running
        .attacher
        .attach(attachment("podman", None, "10.0.0.20"))
        .unwrap();
    assert!(nft_list(&ns, "map ip svcnet-policy ingress").contains("10.0.0.1 : jump in/default/web"));
    running.attacher.detach("veth-web");
    wait_until("the address is released", || {
        !nft_list(&ns, "ruleset").contains("10.0.0.1 ")
    });

    // A pod that the API does not know in time is refused, with the reason.
    let refused = running
        .attacher
        .attach(attachment("nobody", Some("uid-nobody"), "10.0.0.30"));
    assert_eq!(
        refused,
        Err(AttachError::UnknownPod(ObjectKey::new("default", "nobody")))
    );
    wait_until("nothing is left of it", || {
        !nft_list(&ns, "ruleset").contains("10.0.0.30")
    });
}

/// Creates five UDP flows, four of which involve an address of the pod `web`.
fn create_flows(ns: &NetNs) {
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
}

/// The number of UDP conntrack entries.
fn flow_count(ns: &NetNs, family: Family) -> usize {
    let mut socket = ns.run(Socket::open).unwrap().unwrap();
    let entries = conntrack::list(&mut socket, family, conntrack::UDP, |_| true);
    entries.unwrap().len()
}

#[test]
fn an_isolated_pod_inherits_no_connection_of_its_address() {
    let ns = namespace();
    let cluster = Cluster {
        pods: vec![pod("web", &json!({"app": "web"}), &[], "n1")],
        ..cluster()
    };
    let running = RunningRole::start(&ns).with_objects(&cluster);
    running.attacher.restore(Vec::new());
    running
        .attacher
        .attach(attachment("any", None, "10.0.0.7"))
        .unwrap();
    let setup = "ip link set lo up && ip address add 10.0.0.1/24 dev lo &&
        ip address add fd00::1 dev lo nodad && ip address add fd00::2 dev lo nodad";
    run_successfully(&ns, setup);

    let mut web = attachment("web", Some("uid-web"), "10.0.0.1");
    web.addresses.push("fd00::1".parse().unwrap());

    create_flows(&ns);
    assert_eq!(flow_count(&ns, Family::Ip), 3);
    assert_eq!(flow_count(&ns, Family::Ip6), 2);

    running.attacher.attach(web.clone()).unwrap();
    assert_eq!(flow_count(&ns, Family::Ip), 1);
    assert_eq!(flow_count(&ns, Family::Ip6), 0);

    // The repair of its link attaches a running pod again.
    create_flows(&ns);
    running.attacher.attach(web).unwrap();
    assert_eq!(flow_count(&ns, Family::Ip), 3);
    assert_eq!(flow_count(&ns, Family::Ip6), 2);
}

#[test]
fn changes_that_await_their_sync_cause_no_rebuild() {
    let ns = namespace();
    let running = RunningRole::start(&ns).with_objects(&cluster());
    let first = table_handle(&ns);

    // The role checks its tables once a second.
    let end = Instant::now() + Duration::from_secs(3);
    for host in (2..=250).cycle().take_while(|_| Instant::now() < end) {
        let address = format!("10.0.1.{host}");
        running.apply_pod(&pod("moving", &json!({"app": "till"}), &[&address], "n2"));
    }
    assert_eq!(table_handle(&ns), first);
}
