//! Complete texts: each test has a cluster, a query, observations, and the expected output.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod client;
mod findings;
mod workloads;
mod world;

use svcnet_netlink::neigh::Resolution;
use svcnet_proxy::Mode;
use svcnet_readiness::{Fault, ProbeTarget};
use svcnet_why::Outcome;
use svcnet_why::observations::{FrontendState, LinkState, PodFault, ProbeResult, Route};
use world::{World, expected_link, hop, mac};

#[test]
fn a_pod_reaches_a_service() {
    let world = World::new().service("web", "").pods();
    assert_eq!(
        world.why("visitor", "web:80"),
        "\
from  the pod default/visitor (10.244.2.3) on n3
to    web:80

  ok  name      the Service default/web: web.default.svc.cluster.local is 10.96.0.80; confirmed by the DNS server of n3
  ok  frontend  10.96.0.80:80/tcp, cluster IP, port http; translated on n3
  ok  policy    any endpoint, at random
  ok  endpoint  2: web1 on n2 (10.244.1.2:8080), web2 on n3 (10.244.2.2:8080)
  ok  kernel    n3 has the frontend and 2 endpoints
  ok  route     to web1 on n2: 10.244.1.2 via 10.244.1.0 dev svcnet.1; in VXLAN to 172.30.0.12 dev eth0 (0a:00:00:00:00:0c)
  ok  route     to web2 on n3: 10.244.2.2 dev svcnet0
  ok  seen      the endpoint sees 10.244.2.3, the client's own address

reaches web1 on n2 or web2 on n3 (one of 2)
"
    );
}

#[test]
fn a_node_port_from_outside() {
    let world = World::new()
        .service("web", "type: NodePort, externalTrafficPolicy: Cluster,")
        .pods();
    let text = world.why("outside", "n3:30080");
    assert!(
        text.contains(
            "ok  frontend  172.30.0.13:30080/tcp, node port of default/web, port http; translated on n3\n"
        ),
        "{text}"
    );
    assert!(text.contains("ok  seen      the endpoint sees 10.244.2.0 or 10.244.2.1, an address of n3, so that replies take the same path\n"), "{text}");
    assert!(
        text.ends_with("\nreaches web1 on n2 or web2 on n3 (one of 2)\n"),
        "{text}"
    );
}

#[test]
fn no_pod_has_the_labels() {
    let world = World::new()
        .service("web", "")
        .pod("web1", "n2", "10.244.1.2", "app: ngnix", "");
    assert_eq!(
        world.why("n3", "web:80"),
        "\
from  the node n3
to    web:80

  ok  name      the Service default/web: web.default.svc.cluster.local is 10.96.0.80
  ok  frontend  10.96.0.80:80/tcp, cluster IP, port http; translated on n3
  ok  policy    any endpoint, at random
  NO  endpoint  the Service default/web has no endpoints: no pod in its namespace has the labels app=nginx

not reached: the Service default/web has no endpoints: no pod in its namespace has the labels app=nginx
hint: almost: web1 has app=ngnix
"
    );
}

/// The last lines: the reason and the hint.
fn failure_text(text: &str) -> &str {
    text.split_once("\nnot reached: ").map_or(text, |(_, end)| end)
}

#[test]
fn a_pod_is_not_ready() {
    let not_ready = "conditions: [{type: Ready, status: 'False', message: nobody listens on 8080/tcp}],";
    let world = World::new()
        .service("web", "")
        .pod("web1", "n2", "10.244.1.2", "app: nginx", not_ready);
    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the Service default/web has no ready endpoint: its pod web1 is not ready: nobody listens on 8080/tcp\n\
         hint: kubectl -n default describe pod web1\n"
    );
}

#[test]
fn no_container_has_the_named_target_port() {
    let world =
        World::new()
            .service("web", "")
            .target_port("htpp")
            .pod("web1", "n2", "10.244.1.2", "app: nginx", "");
    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the Service default/web has no endpoints: its targetPort \"htpp\" is not a container port of its pods, whose ports \
         are http (8080)\n\
         hint: give the container port this name, or set targetPort to one of the container's ports\n"
    );
}

#[test]
fn a_service_without_selector_or_endpoints() {
    let world = World::new().service_without_selector("db");
    assert_eq!(
        failure_text(&world.why("visitor", "db:80")),
        "the Service default/db has no endpoints: it has no selector, and no EndpointSlice belongs to it\n\
         hint: set spec.selector, or create an EndpointSlice or Endpoints for it\n"
    );
}

/// The reason and the hint for a Service whose only EndpointSlice has this port.
fn failure_with_slice_port(port: &str) -> String {
    let mut world = World::new().service_without_selector("db");
    let slice = format!(
        "{{metadata: {{name: by-hand, namespace: default, labels: {{kubernetes.io/service-name: db}}}}, \
             addressType: IPv4, ports: [{port}], endpoints: [{{addresses: [10.244.0.2], conditions: {{ready: false}}}}]}}"
    );
    let slice: serde_json::Value = serde_saphyr::from_str(&slice).unwrap();
    let slice = serde_json::from_value(slice).unwrap();
    world.cluster.slices.push(std::sync::Arc::new(slice));
    failure_text(&world.why("visitor", "db:80")).to_string()
}

#[test]
fn ports_of_written_endpoints_are_matched_by_name() {
    assert_eq!(
        failure_with_slice_port("{name: mongodb, port: 27017}"),
        "the Service default/db has no endpoints for its TCP port without a name: ports are matched by \
         name, and its EndpointSlices have mongodb (27017/TCP)\n\
         hint: remove the port name in the EndpointSlice or Endpoints\n"
    );

    assert_eq!(
        failure_with_slice_port("{port: 27017}"),
        "the Service default/db has no ready endpoint: 10.244.0.2 (its EndpointSlice marks it as not ready)\n"
    );
}

#[test]
fn the_controller_is_behind() {
    let world = World::new()
        .service("web", "")
        .pod("web1", "n2", "10.244.1.2", "app: nginx", "");
    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the Service default/web has no endpoints although default/web1 is ready: the controller has not created them\n\
         hint: check that svcnet server (or svcnet controller) is running, and read its log\n"
    );
}

#[test]
fn policy_local_and_endpoints_elsewhere() {
    let world = World::new()
        .service("web", "type: NodePort, externalTrafficPolicy: Local,")
        .pods();
    assert_eq!(
        failure_text(&world.why("outside", "n1:30080")),
        "dropped on n1: externalTrafficPolicy of the Service default/web is Local, and its endpoints are on n2, n3\n\
         hint: connect to n2, n3, run a pod on n1, or set externalTrafficPolicy to Cluster\n"
    );

    let inside = World::new()
        .service("web", "internalTrafficPolicy: Local,")
        .pods();
    assert!(failure_text(&inside.why("n1", "web:80")).starts_with("dropped on n1: internalTrafficPolicy of"));
}

#[test]
fn a_source_range_excludes_clients() {
    let world = World::new()
        .load_balancer("web", "loadBalancerSourceRanges: [192.0.2.0/24],", "172.30.0.200")
        .pods();
    assert_eq!(
        failure_text(&world.why("172.30.0.100", "172.30.0.200:80")),
        "the Service default/web allows only clients in 192.0.2.0/24, not 172.30.0.100\n\
         hint: add 172.30.0.100 to spec.loadBalancerSourceRanges\n"
    );

    let allowed = world.why("192.0.2.9", "172.30.0.200:80");
    assert!(
        allowed.contains("allowed by loadBalancerSourceRanges 192.0.2.0/24"),
        "{allowed}"
    );
}

#[test]
fn an_external_name_leads_outside_or_to_another_service() {
    let world = World::new().external_name("search", "www.example.com");
    let text = world.why("visitor", "search:443");
    assert!(
        text.ends_with(
            "\nroutes to www.example.com, outside the cluster: svcnet does not handle this connection\n"
        ),
        "{text}"
    );

    let inside = World::new()
        .external_name("alias", "web.default.svc.cluster.local")
        .service("web", "")
        .pods();
    assert!(inside.why("visitor", "alias:80").ends_with("(one of 2)\n"));
}

#[test]
fn a_headless_service_is_its_pods() {
    let world = World::new().service("web", "clusterIP: None,").pods();
    let text = world.why("visitor", "web:8080");
    assert!(
        text.contains("ok  name      the Service default/web is headless: web.default.svc.cluster.local is its 2 endpoints"),
        "{text}"
    );

    assert!(
        text.ends_with("\nreaches web1 on n2 or web2 on n3 (one of 2)\n"),
        "{text}"
    );

    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the Service default/web has no port 80; it has 8080/tcp (the pods' own port, without translation)\n"
    );
}

#[test]
fn unknown_names() {
    let world = World::new().service("web", "").pods();
    assert_eq!(
        failure_text(&world.why("visitor", "wbe:80")),
        "there is no Service \"wbe\" in the namespace default, and no node or pod with that name\n\
         hint: did you mean web?\n"
    );

    assert_eq!(
        failure_text(&world.why("visitor", "web.default.cluster.local:80")),
        "web.default.cluster.local is not a name in this cluster: cluster names end in svc.cluster.local\n\
         hint: did you mean web.default.svc.cluster.local?\n"
    );

    assert_eq!(
        failure_text(&world.why("vistor", "web:80")),
        "there is no pod or node \"vistor\"\nhint: did you mean visitor?\n"
    );

    assert!(
        world
            .why("visitor", "example.com:80")
            .contains("\nroutes to example.com, outside the cluster")
    );

    assert_eq!(
        failure_text(&world.why("visitor", "wbe.default:80")),
        "there is no Service \"wbe\" in the namespace default, and no node or pod with that name\n\
         hint: did you mean web?\n"
    );

    assert_eq!(
        failure_text(&world.why("visitor", "web:81")),
        "the Service default/web has no port 81; it has 80/tcp (http)\n"
    );

    assert_eq!(
        failure_text(&world.why("visitor", "10.96.9.9:80")),
        "no Service has the address 10.96.9.9\n\
         hint: kubectl get svc -A -o wide: the Service may have been recreated with another address\n"
    );
    assert!(
        failure_text(&world.why("visitor", "n1:9100"))
            .contains("port 9100 of the host n1, which is not a node port")
    );
    assert_eq!(
        failure_text(&world.why("outside", "n1:31000")),
        "no Service has the node port 31000\nhint: node ports in use: none\n"
    );

    assert_eq!(
        failure_text(&world.why("outside", "web:80")),
        "10.96.0.80 of the Service default/web is reachable only from inside the cluster\n\
         hint: clients outside the cluster need a Service of type NodePort or LoadBalancer\n"
    );
}

#[test]
fn load_balancers_without_address_or_announcement_say_why() {
    let mut world = World::new().service("web", "type: LoadBalancer,").pods();
    let status = serde_json::json!({"conditions": [{
        "type": "svcnet.io/LoadBalancerAddress", "status": "False", "reason": "AllocationFailed",
        "message": "no available IPs", "lastTransitionTime": "2026-11-26T12:00:00Z",
    }]});
    let service = std::sync::Arc::make_mut(&mut world.cluster.services[0]);
    service.status = serde_json::from_value(status).unwrap();
    assert_eq!(
        failure_text(&world.why("outside", "web:80")),
        "the Service default/web has no LoadBalancer address yet: no available IPs\n\
         hint: kubectl describe svc shows the allocator's Events\n"
    );

    let mut world = World::new().load_balancer("web", "", "172.30.0.240").pods();
    let why = (
        "172.30.0.240".parse().unwrap(),
        "no L2Advertisement or BGPAdvertisement selects its pool".to_string(),
    );
    world.cluster.unannounced = [("default/web".to_string(), why)].into();
    for target in ["web:80", "172.30.0.240:80"] {
        assert_eq!(
            failure_text(&world.why("outside", target)),
            "no node announces 172.30.0.240 of the Service default/web: \
             no L2Advertisement or BGPAdvertisement selects its pool\n\
             hint: an L2Advertisement or a BGPAdvertisement must select it: \
             kubectl -n metallb-system get l2advertisements,bgpadvertisements -o yaml\n"
        );
    }

    assert!(
        world.why("visitor", "web:80").contains("reaches web1"),
        "pods need no announcement"
    );
}

#[test]
fn the_node_of_the_endpoints_is_dead() {
    let world = World::new().service("web", "").pods().stale_lease("n2");
    let text = world.why("visitor", "web:80");
    assert!(
        text.ends_with(
            "\nreaches web2 on n3 (one of 2)\n\
             but not web1 on n2: the node n2 is down: its agent last renewed the node's Lease 100 s ago, \
             and the Lease duration is 6 s\n\
             hint: check the svcnet agent and the network connection of n2; Services stop using its pods \
             once they are marked not ready\n"
        ),
        "{text}"
    );
}

#[test]
fn the_kernel_lacks_the_frontend() {
    let mut world = World::new().service("web", "").pods();
    world.observed.frontend = Some(FrontendState::Missing("the nftables tables of svcnet".into()));
    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the kernel of n3 lacks the nftables tables of svcnet\n\
         hint: the agent repairs this within a second; if it does not, see its log. svcnet proxy diff shows all differences\n"
    );

    world.observed.frontend = Some(FrontendState::Missing("the link kube-ipvs0".into()));
    assert!(
        failure_text(&world.why("visitor", "web:80"))
            .starts_with("the kernel of n3 lacks the link kube-ipvs0\n")
    );

    world.observed.frontend = Some(FrontendState::Impossible(
        Mode::Userspace,
        "it relays none".into(),
    ));
    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the proxy on n3 runs in mode userspace, which does not serve 10.96.0.80:80 tcp: it relays none\n\
         hint: use nftables mode (--proxy-mode)\n"
    );

    world.observed.frontend = Some(FrontendState::Held(Some(
        "IPVS sends it by rr to 10.244.1.2:80 (weight 1)".into(),
    )));
    assert!(
        world
            .why("visitor", "web:80")
            .contains("n3 has the frontend and 2 endpoints: IPVS sends it by rr to 10.244.1.2:80 (weight 1)")
    );

    world.observed.frontend = Some(FrontendState::Differs(vec!["+ services".into()]));
    world.stop_agent();
    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the kernel rules for 10.96.0.80:80 tcp on n3 are out of date (1 operation missing), and svcnet is not running there \
         (connection refused)\n\
         hint: start svcnet agent on n3\n"
    );
}

/// Why web1 is not reached after a change.
fn failure_after(change: &dyn Fn(&mut World)) -> String {
    let mut world = World::new().service("web", "").pods();
    change(&mut world);
    let text = world.why("visitor", "web:80");
    let (_, end) = text.split_once("but not web1 on n2: ").unwrap_or(("", &text));
    end.to_string()
}

#[test]
fn the_way_to_the_node_is_broken() {
    assert_eq!(
        failure_after(&|world| world.observed.paths[0].route = Route::NoRoute),
        "n3 has no route to 10.244.1.2 (expected one through svcnet.1)\n\
         hint: the overlay manages this route: see svcnet status and the agent's log\n"
    );

    assert_eq!(
        failure_after(&|world| world.observed.paths[0].wanted = Some(expected_link("svcnet.1", false))),
        "the link svcnet.1 of n3 is down\nhint: ip link set svcnet.1 up\n"
    );

    assert_eq!(
        failure_after(&|world| world.observed.paths[0].wanted.as_mut().unwrap().link = None),
        "the link svcnet.1 does not exist on n3\nhint: the overlay manages this route: see svcnet status and the agent's log\n"
    );

    assert_eq!(
        failure_after(&|world| world.hop().resolution = None),
        "svcnet.1 has no neighbour entry for 10.244.1.0, and the kernel does not resolve addresses on this link\n\
         hint: the overlay manages this route: see svcnet status and the agent's log\n"
    );

    assert_eq!(
        failure_after(&|world| world.hop().tunnel.as_mut().unwrap().destination = None),
        "svcnet.1 has no forwarding entry for 0a:00:00:00:01:00 of the node n2\n\
         hint: the overlay manages this route: see svcnet status and the agent's log\n"
    );

    assert_eq!(
        failure_after(
            &|world| world.hop().tunnel.as_mut().unwrap().destination = Some([172, 30, 0, 99].into())
        ),
        "packets for n2 are sent to 172.30.0.99, but its address is 172.30.0.12\n\
         hint: the overlay manages this route: see svcnet status and the agent's log\n"
    );

    assert_eq!(
        failure_after(&|world| {
            let failed = hop(
                None,
                "172.30.0.12",
                "eth0",
                "172.30.0.13",
                Some(Resolution::Failed),
            );
            world.hop().tunnel.as_mut().unwrap().below = Route::Along(Box::new(failed));
        }),
        "the node n2 is not responding: no host has 172.30.0.12 on eth0\n\
         hint: check that the node n2 is up and connected\n"
    );

    assert_eq!(
        failure_after(&|world| {
            let misrouted = hop(
                Some("172.30.0.1"),
                "10.244.1.2",
                "eth0",
                "172.30.0.13",
                Some(mac(1)),
            );
            world.observed.paths[0].route = Route::Along(Box::new(misrouted));
        }),
        "the route of n3 to 10.244.1.2 uses the wrong interface: 10.244.1.2 via 172.30.0.1 dev eth0, not svcnet.1\n\
         hint: the overlay manages this route: see svcnet status and the agent's log\n"
    );
}

#[test]
fn a_link_without_a_carrier_is_a_cause_of_its_own() {
    let mut world = World::new().service("web", "").pods();
    world.observed.paths[0].wanted.as_mut().unwrap().link = Some(LinkState {
        name: "svcnet.1".into(),
        up: true,
        carrier: false,
    });

    assert!(
        world
            .why("visitor", "web:80")
            .contains("the link svcnet.1 of n3 has no carrier")
    );
}

#[test]
fn a_probe_overrides_the_analysis() {
    let mut world = World::new().service("web", "").pods();
    world.observed.probe = Some(ProbeResult::Refused);
    assert!(
        failure_text(&world.why("visitor", "web:80")).starts_with(
            "all checks passed, but a connection to 10.96.0.80:80 failed: connection refused\nhint: check that the process"
        )
    );

    world.observed.probe = Some(ProbeResult::Connected {
        took_us: 420,
        endpoint: Some("10.244.2.2:8080".parse().unwrap()),
    });
    let text = world.why("visitor", "web:80");
    assert!(
        text.contains("ok  probe     connected to web2 on n3 in 0.4 ms\n"),
        "{text}"
    );
}

fn fault(subject: ProbeTarget) -> Fault {
    Fault {
        node: "n3".into(),
        subjects: vec![subject],
        how: "no answer".into(),
        cause: None,
    }
}

#[test]
fn results_of_the_agents_probes_count_unless_a_connection_succeeds() {
    let mut world = World::new().service("web", "").pods();
    let address = "10.96.0.1:443".parse().unwrap();
    world.observed.faults = vec![fault(ProbeTarget::Service { address })];
    let text = world.why("visitor", "web:80");
    assert_eq!(
        failure_text(&text),
        "pods on n3 cannot reach Services (10.96.0.1:443): no answer\n"
    );

    world.observed.probe = Some(ProbeResult::Connected {
        took_us: 420,
        endpoint: None,
    });
    assert!(
        world
            .why("visitor", "web:80")
            .contains("\nreaches web1 on n2 or web2 on n3")
    );

    // The endpoints on another unresponsive node are excluded, too.
    world.observed.faults = vec![fault(ProbeTarget::Peer { node: "n2".into() })];
    world.observed.probe = Some(ProbeResult::Failed("no answer in 4 s".into()));
    assert!(failure_text(&world.why("visitor", "web:80")).starts_with("n2 does not answer pings"));

    // Only the other endpoint can have refused it.
    world.observed.probe = Some(ProbeResult::Refused);
    assert!(
        failure_text(&world.why("visitor", "web:80"))
            .starts_with("a connection to 10.96.0.80:80 failed: connection refused\n")
    );

    world.observed.probe = None;
    let text = world.why("visitor", "web:80");
    assert!(
        text.ends_with("\nreaches web2 on n3 (one of 2)\nbut not web1 on n2: n2 does not answer pings from the pod network: \
         run `svcnet status` on n2\n"),
        "{text}"
    );
}

#[test]
fn the_rule_that_drops_a_connection_is_named() {
    let mut world = World::new().service("web", "").pods();
    world.observed.probe = Some(ProbeResult::Failed("no answer in 4 s".into()));
    world.observed.obstacle = Some(svcnet_firewall::Obstacle {
        family: "ip".into(),
        table: "filter".into(),
        chain: "FORWARD".into(),
        rule: "policy drop".into(),
        owner: svcnet_firewall::Owner::Unknown,
        remedy: "iptables -I FORWARD -j ACCEPT".into(),
        keep: None,
    });

    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "on n3, packets for 10.96.0.80:80 are dropped by ip filter FORWARD: policy drop; remedy: iptables -I FORWARD -j ACCEPT\n"
    );
}

#[test]
fn from_another_node_it_names_what_it_cannot_check() {
    let mut world = World::new().service("web", "").pods();
    world.observed.node = "n1".into();
    world.observed.probe = Some(ProbeResult::Impossible(
        "the client is on n3, and this is n1".into(),
    ));
    let text = world.why("visitor", "web:80");
    assert!(
        text.contains("--  kernel    the kernel of n3 was not checked: only that of n1 was read\n"),
        "{text}"
    );

    assert!(
        text.contains("--  probe     skipped: the client is on n3, and this is n1\n"),
        "{text}"
    );

    assert!(
        text.ends_with("\nreaches web1 on n2 or web2 on n3 (one of 2)\n"),
        "{text}"
    );
}

#[test]
fn a_proxy_lags_behind_the_api() {
    let mut world = World::new().service("web", "").pods();
    world.observed.frontend = Some(FrontendState::Outdated(Some(vec![
        "10.244.1.9:8080".parse().unwrap(),
    ])));
    let cause =
        "the proxy of n3 lags behind the API: its endpoints for 10.96.0.80:80 tcp are 10.244.1.9:8080\n";
    assert!(failure_text(&world.why("visitor", "web:80")).starts_with(cause));
}

/// Whether the outcome has no fault after a probe has connected to this endpoint.
fn is_healthy_after_probe(world: &mut World, endpoint: &str) -> bool {
    world.observed.probe = Some(ProbeResult::Connected {
        took_us: 420,
        endpoint: endpoint.parse().ok(),
    });
    world.explain("visitor", "web:80").outcome.is_healthy()
}

#[test]
fn a_connection_that_works_disproves_a_fault_in_a_pod() {
    let mut world = World::new().service("web", "").pods();
    let at = "127.0.0.1:8080".parse().unwrap();
    world.observed.pod_faults = vec![("default/web1".into(), PodFault::LoopbackOnly { at })];
    assert!(!is_healthy_after_probe(&mut world, "10.244.2.2:8080"));
    assert!(is_healthy_after_probe(&mut world, "10.244.1.2:8080"));
}

#[test]
fn nodes_that_do_not_answer_are_named() {
    let mut world = World::new().service("web", "").pods();
    world.observed.unasked.insert("n2".into(), "no answer".into());
    let text = world.why("visitor", "web:80");
    assert!(
        text.contains("--  endpoint  the pods on n2 were not checked: no answer\n"),
        "{text}"
    );

    world.observed.unasked.insert("n3".into(), "no right".into());
    let text = world.why("visitor", "web:80");
    assert!(
        text.contains("--  kernel    the kernel of n3 was not checked: no right\n"),
        "{text}"
    );
}

#[test]
fn the_dns_server_disagrees() {
    let mut world = World::new().service("web", "").pods();
    world.observed.dns = Some(svcnet_why::observations::DnsAnswer::Answered(Vec::new()));
    assert_eq!(
        failure_text(&world.why("visitor", "web:80")),
        "the DNS server of n3 resolves web.default.svc.cluster.local to none, but the API has 10.96.0.80\n\
         hint: the DNS role lags behind: see svcnet status and the agent's log\n"
    );
}

#[test]
fn json_has_the_same_reason() {
    let world = World::new().service("web", "");
    let explanation = world.explain("visitor", "web:80");
    let Outcome::NotReached(reason) = &explanation.outcome else {
        panic!("{explanation:?}");
    };
    assert_eq!(reason.kind, "NoPodMatches");
    assert_eq!(reason.details["selector"], "app=nginx");

    let json = serde_json::to_value(&explanation).unwrap();
    assert_eq!(json["reached"], false);
    assert_eq!(json["reason"]["kind"], "NoPodMatches");
    assert_eq!(json["reason"]["selector"], "app=nginx");
    assert_eq!(json["steps"][3]["mark"], "no");
}

fn policy(spec: &str) -> String {
    format!("{{metadata: {{namespace: default, name: only-till}}, spec: {{{spec}}}}}")
}

#[test]
fn a_network_policy_denies() {
    let ingress = "podSelector: {matchLabels: {app: nginx}}, policyTypes: [Ingress], ingress: [{from: [{podSelector: \
                   {matchLabels: {app: till}}}]}]";
    let world = World::new()
        .service("web", "")
        .pods()
        .network_policy(&policy(ingress));

    assert_eq!(
        world.why("visitor", "web:80"),
        "\
from  the pod default/visitor (10.244.2.3) on n3
to    web:80

  ok  name      the Service default/web: web.default.svc.cluster.local is 10.96.0.80
  ok  frontend  10.96.0.80:80/tcp, cluster IP, port http; translated on n3
  ok  policy    any endpoint, at random
  ok  endpoint  2: web1 on n2 (10.244.1.2:8080), web2 on n3 (10.244.2.2:8080)
  NO  policy    denied by NetworkPolicy default/only-till, which isolates default/web2 for ingress and does not allow it

not reached: denied by NetworkPolicy default/only-till, which isolates default/web2 for ingress and does not allow it
hint: kubectl -n default describe networkpolicy only-till; policies are additive
"
    );

    let egress = "podSelector: {matchLabels: {app: visitor}}, policyTypes: [Egress], egress: [{to: [{ipBlock: \
                  {cidr: 10.244.2.0/24}}]}]";
    let world = World::new()
        .service("web", "")
        .pods()
        .network_policy(&policy(egress));
    let text = world.why("visitor", "web:80");
    assert!(
        text.contains("  ok  policy    NetworkPolicies allow it to 1 of 2 endpoints\n"),
        "{text}"
    );

    assert!(
        text.contains("denied by NetworkPolicy default/only-till, which isolates default/visitor for egress"),
        "{text}"
    );
}
