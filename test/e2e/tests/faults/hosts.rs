//! Faults that only the kernel of one node or one pod shows.

use std::path::Path;
use std::process::Stdio;

use svcnet_e2e::{Lab, binary, until};

use crate::{Askers, access, data_dir, load_balancer, pool, service, shell};

/// The client is on n3, the server on n2, and n4 is there to fail.
#[test]
fn faults_on_hosts_are_named_everywhere() {
    let lab = Lab::up(&["--nodes", "4"]);
    for (pod, node) in [("web", "n2"), ("visitor", "n3"), ("last", "n4")] {
        lab.pod(pod, node, &format!("app={pod}"));
    }
    let objects = [
        service("web", "selector: {app: web}, ports: [{port: 80}]"),
        pool("far", "172.30.0.200", "n4"),
        load_balancer("owned", "far", ""),
    ];
    lab.apply(&objects.concat());
    let askers = Askers::of(&lab);
    askers.reach("visitor web:80 --probe");
    askers.reach("outside owned:80");
    access::commands_agree(&askers);
    access::only_some_may_ask(&lab);
    one_broken_node(&lab, &askers);
    in_pods(&lab, &askers);
    on_nodes(&lab, &askers);
    with_affinity(&lab, &askers);
    of_whole_nodes(&lab, &askers);
}

/// Runs `stage` on a member, expects the cause, and runs `undo`.
#[track_caller]
fn staged(askers: &Askers<'_>, member: &str, [stage, undo]: [&str; 2], question: &str, cause: &str) {
    shell(askers.lab, member, stage);
    askers.name(question, cause);
    shell(askers.lab, member, undo);
}

/// Every place reports the same error, whichever node has the cause.
#[track_caller]
fn status_reports(askers: &Askers<'_>, finding: &str) {
    until(&format!("svcnet status reports everywhere: {finding}"), || {
        let mut answers = askers.run("status").into_iter();
        answers
            .all(|ran| !ran.ok && ran.out.contains(finding))
            .then_some(())
    });
}

/// One node's routing rule is reported as such by all nodes, and by the gauge of another node.
fn one_broken_node(lab: &Lab, askers: &Askers<'_>) {
    let rule = format!("pref 77 from all to {}/32 prohibit", lab.pod_ip("web"));
    shell(lab, "n3", &format!("ip rule add {rule}"));
    status_reports(
        askers,
        &format!("[RoutingRuleConflict] n3: the routing rule `{rule}`"),
    );

    let series = r#"svcnet_findings{id="RoutingRuleConflict",severity="error",object="Node/n3"} 1"#;
    until("the gauge has the finding", || {
        let scrape = [
            "curl",
            "-s",
            "--noproxy",
            "*",
            "http://127.0.0.1:10249/metrics/findings",
        ];
        lab.exec("n2", &scrape).out.contains(series).then_some(())
    });
    shell(lab, "n3", &format!("ip rule del {rule}"));
}

fn in_pods(lab: &Lab, askers: &Askers<'_>) {
    lab.apply(&service(
        "closed",
        "selector: {app: web}, ports: [{port: 80, targetPort: 8080}]",
    ));
    status_reports(
        askers,
        "[ServiceNotListening] default/closed forwards to port 8080/tcp",
    );
    askers.name(
        "visitor closed:80",
        "no process in the pod web on n2 listens on port 8080/tcp",
    );
    let local = ["--", "python3", "-m", "http.server", "--bind", "127.0.0.1", "80"];
    lab.pod_with("shy", "n2", "app=shy", &local);
    askers.name(
        "visitor shy:80",
        "the process in the pod default/shy listens on 127.0.0.1:80 only",
    );
    let mtu = ["ip link set eth0 mtu 9000", "ip link set eth0 mtu 1450"];
    let cause = "large packets of the pod default/web are dropped: its eth0 has MTU 9000, but the node's end has MTU 1450";
    staged(askers, "web", mtu, "visitor web:80", cause);
    lab.pod("broken", "n1", "app=broken");
    // The agent does not repair a pod that has links of its own.
    shell(lab, "broken", "ip link add tun0 up type veth; ip route flush all");
    let cause = format!("the pod default/broken has no route to {}", lab.cluster_ip("web"));
    askers.name("broken web:80", &cause);
    shell(lab, "broken", "ip link set eth0 down");
    askers.name("broken web:80", "the link eth0 of the pod default/broken is down");
}

fn on_nodes(lab: &Lab, askers: &Askers<'_>) {
    let web = lab.pod_ip("web");
    let routes = [
        (
            format!("route # throw {web}"),
            format!("n3 has no route to {web}"),
        ),
        (
            format!("route # {web} via 172.30.0.99"),
            format!("n3 sends packets for {web} along the route `{web} via 172.30.0.99 dev eth0`"),
        ),
        (
            format!("rule # to {web} prohibit"),
            format!("a route on n3 rejects packets to {web}"),
        ),
    ];
    for (command, cause) in routes {
        let [stage, undo] = ["add", "del"].map(|verb| format!("ip {}", command.replace('#', verb)));
        staged(askers, "n3", [&stage, &undo], "visitor web:80", &cause);
    }
    let visitor = lab.pod_ip("visitor");
    let [stage, undo] = ["add", "del"].map(|verb| format!("ip rule {verb} pref 100 to {visitor} blackhole"));
    let cause = format!(
        "at the step reply\nnot reached: a route on n2 rejects packets to {visitor}: the rule `pref 100 "
    );
    staged(askers, "n2", [&stage, &undo], "visitor web:80", &cause);

    // The agents' own probes use other ports, and do not find these rules.
    let rule = format!(
        "nft 'add table ip other; add chain ip other guard {{ type filter hook forward priority 0; }}; \
         add rule ip other guard ip daddr {web} tcp dport 80 drop'"
    );
    for node in ["n3", "n2"] {
        let cause = format!(
            "on {node}, packets for {}:80 are dropped by ip other guard",
            lab.cluster_ip("web")
        );
        staged(
            askers,
            node,
            [&rule, "nft delete table ip other"],
            "visitor web:80",
            &cause,
        );
    }
}

/// Of two endpoints, the client is bound to the one that a policy closes afterwards.
fn with_affinity(lab: &Lab, askers: &Askers<'_>) {
    lab.pod("kept", "n2", "app=sticky");
    lab.apply(&service(
        "sticky",
        "sessionAffinity: ClientIP, selector: {app: sticky}, ports: [{port: 80}]",
    ));
    let url = format!("http://{}", lab.cluster_ip("sticky"));
    until("the client is bound", || {
        lab.curl("visitor", &url).ok.then_some(())
    });
    assert!(lab.kubectl(&["label", "pod", "kept", "closed=true"]).ok);
    lab.pod("spare", "n1", "app=sticky");
    lab.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, \
         spec: {podSelector: {matchLabels: {closed: 'true'}}}}",
    );
    let cause = format!(
        "session affinity keeps {} on kept on n2: denied by NetworkPolicy",
        lab.pod_ip("visitor")
    );
    askers.name("visitor sticky:80", &cause);
}

fn of_whole_nodes(lab: &Lab, askers: &Askers<'_>) {
    assert!(lab.lab(&["node", "stop"], &["n4", "--keep-pods"]).ok);
    shell(lab, "n4", "ip link set eth0 down");
    askers.name("visitor last:80", "n4, which is down");
    askers.name(
        "outside owned:80",
        "172.30.0.200 of the Service default/owned is announced by the node n4, which is down",
    );

    // As behind a NAT of its own: n4 has the address of n3 on a link that no other node reaches.
    shell(
        lab,
        "n4",
        "sysctl -qw net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2; ip link set eth0 up
         ip link add nat up type veth peer name router; ip link set router up; ip address add 172.30.0.13/32 dev nat",
    );
    let config = Path::new(&data_dir(lab, "n4")).with_file_name("etc/config.yaml");
    let mut agent = lab.exec_command(
        "n4",
        &[
            &binary().to_string_lossy(),
            "agent",
            "--node-ip=172.30.0.13",
            "--config",
        ],
    );
    // The lab ends it too, if the test fails.
    let mut agent = agent
        .arg(config)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // The node that registered first is named first, and a lab starts its nodes at the same time.
    let registered = |node: &str| {
        lab.value(&format!("node/{node}"), "{.metadata.creationTimestamp}")
            .unwrap()
    };
    let nodes = if registered("n4") < registered("n3") {
        "n4 and n3"
    } else {
        "n3 and n4"
    };
    askers.name(
        "web last:80",
        &format!("{nodes} have the same address, 172.30.0.13"),
    );
    agent.kill().unwrap();
    agent.wait().unwrap();
}
