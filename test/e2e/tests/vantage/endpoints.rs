//! Which endpoints of a Service get connections: terminating, unready, hundreds of them, and one shared by
//! two Services; and session affinity.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, TcpListener};

use svcnet_e2e::{binary, wait_until};

use crate::vantage::probe::{self, Destination, Outcome, Transport};
use crate::vantage::stage::{Family, Fixture, Mode};

const READY: &str = "{ready: true}";
const DRAINING: &str = "{ready: false, serving: true, terminating: true}";
const TERMINATED: &str = "{ready: false, serving: false, terminating: true}";

/// The fields of a Service's spec, apart from its port and families.
const CLUSTER_IP: &str = "type: ClusterIP";
const NODE_PORT: &str = "type: NodePort";
const EXTERNAL_LOCAL: &str = "type: NodePort, externalTrafficPolicy: Local";
const INTERNAL_LOCAL: &str = "internalTrafficPolicy: Local";

/// A Service without a selector, and slices in which the pods web2 and web3 have these conditions.
fn service_with_slices(fixture: &Fixture, name: &str, spec: &str, web2: &str, web3: &str) -> String {
    let mut manifest = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
         spec: {{ipFamilyPolicy: RequireDualStack, ports: [{{port: 80}}], {spec}}}\n---\n"
    );

    for family in Family::ALL {
        let mut endpoints = String::new();
        for (pod, node, conditions) in [("web2", "n2", web2), ("web3", "n3", web3)] {
            let address = family.pick(fixture.addresses(pod)).unwrap();
            endpoints += &endpoint(address, node, conditions);
        }

        let slice_name = format!("{name}-{}", family.suffix());
        manifest += &slice(&slice_name, name, family, 80, &endpoints);
    }
    manifest
}

fn endpoint(address: IpAddr, node: &str, conditions: &str) -> String {
    format!("- {{addresses: ['{address}'], nodeName: {node}, conditions: {conditions}}}\n")
}

fn slice(name: &str, service: &str, family: Family, port: u16, endpoints: &str) -> String {
    let kind = if family == Family::V4 { "IPv4" } else { "IPv6" };
    format!(
        "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
         metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {service}}}}}\n\
         addressType: {kind}\nports: [{{port: {port}, protocol: TCP}}]\nendpoints:\n{endpoints}---\n"
    )
}

/// Checks the behaviour of KEP-1669 for each policy.
#[test]
fn slow_terminating_endpoints() {
    let fixture = Fixture::up(&[]);
    let manifests = [
        service_with_slices(&fixture, "draining", NODE_PORT, DRAINING, READY),
        service_with_slices(&fixture, "last", CLUSTER_IP, DRAINING, DRAINING),
        service_with_slices(&fixture, "last-serving", NODE_PORT, DRAINING, TERMINATED),
        service_with_slices(&fixture, "all-gone", CLUSTER_IP, TERMINATED, TERMINATED),
        service_with_slices(&fixture, "last-here", EXTERNAL_LOCAL, DRAINING, READY),
        service_with_slices(&fixture, "last-inside", INTERNAL_LOCAL, DRAINING, READY),
        service_with_slices(&fixture, "gone-here", EXTERNAL_LOCAL, TERMINATED, READY),
    ];
    fixture.lab.apply(&manifests.concat());

    fixture.check(
        "draining",
        "
        near far | vip | web3 kept
        n1       | vip | web3 by n1
        n2       | vip | web3 by n2
        client   | n2  | web3 by n2
        ",
    );

    fixture.check(
        "last",
        "
        near far | vip | web2 kept, web3 kept
        n1       | vip | web2 by n1, web3 by n1
        ",
    );

    fixture.check(
        "last-serving",
        "
        near far | vip | web2 kept
        n2       | vip | web2 by n2
        client   | n1  | web2 by n1
        ",
    );

    fixture.check("all-gone", "near far n1 n2 | vip | refused");
    fixture.check(
        "last-here",
        "
        client   | n2 | web2 kept
        client   | n3 | web3 kept
        client   | n1 | dropped
        near     | n2 | web3 kept  | not ipvs
        n2       | n2 | web3 by n2 | not ipvs
        near     | n2 | web2 kept  | ipvs
        n2       | n2 | web2 by n2 | ipvs
        ",
    );

    fixture.check(
        "last-inside",
        "
        near     | vip | web2 kept
        n2       | vip | web2 by n2
        n3       | vip | web3 by n3
        far n1   | vip | dropped
        ",
    );

    fixture.check(
        "gone-here",
        "
        client   | n2 | dropped
        client   | n3 | web3 kept
        ",
    );
}

fn selector_service(name: &str, app: &str, extra_fields: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
         spec: {{ipFamilyPolicy: RequireDualStack, selector: {{app: {app}}}, \
         ports: [{{port: 80, targetPort: 80}}]{extra_fields}}}\n---\n"
    )
}

/// An unready endpoint gets connections only if its Service says so.
#[test]
fn slow_not_ready_and_shared_endpoints() {
    let mut fixture = Fixture::up(&[]);
    let program = binary().to_string_lossy().into_owned();

    // Nothing listens on port 81, so the pod never becomes ready.
    let half = [
        "--container-port",
        "80",
        "--container-port",
        "81",
        "--no-wait",
        "--",
    ];
    let respond = [
        program.as_str(),
        "pod",
        "respond",
        "--name",
        "half",
        "--container-port",
        "80",
    ];
    fixture
        .lab
        .pod_with("half", "n2", "app=half", &[&half[..], &respond].concat());
    fixture.record_pod_addresses("half");

    fixture
        .lab
        .pod_with("solo", "n2", "app=solo", &["--container-port", "80"]);
    fixture.record_pod_addresses("solo");

    let manifest = selector_service("half", "half", "")
        + &selector_service("half-published", "half", ", publishNotReadyAddresses: true")
        + &selector_service("one", "solo", "")
        + &selector_service("two", "solo", "");
    fixture.lab.apply(&manifest);

    fixture.check("half", "near far n1 n2 | vip | refused");
    fixture.check(
        "half-published",
        "
        near far | vip    | half kept
        half     | vip    | half by n2
        n1       | vip    | half by n1
        client   | vip@n2 | half by n2
        ",
    );

    // Two Services share an endpoint, and one is deleted: the other one is unaffected.
    for service in ["one", "two"] {
        fixture.check(service, SOLO);
    }

    assert!(fixture.lab.kubectl(&["delete", "service", "one"]).ok);
    wait_until("the other Service's rules are gone", || {
        let rules = fixture.lab.exec("n2", &["nft", "list", "ruleset"]);
        !rules.text().contains("default/one")
    });
    fixture.check("two", SOLO);
}

const SOLO: &str = "
    near far | vip    | solo kept
    solo     | vip    | solo by n2
    n1       | vip    | solo by n1
    n2       | vip    | solo by n2
    client   | vip@n1 | solo by n1
";

const PER_SLICE: u16 = 100;

/// The addresses of the i-th slice's endpoints: the first two slices belong to web2, the third to web3.
fn slice_addresses(fixture: &Fixture, family: Family, slice: u16) -> Vec<IpAddr> {
    let pod = if slice < 2 { "web2" } else { "web3" };
    let first = family.pick(fixture.addresses(pod)).unwrap();
    // Start above the addresses that the pods in this lab have.
    let offset = 20 + slice % 2 * PER_SLICE;
    (0..PER_SLICE)
        .map(|i| match first {
            IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() / 256 * 256 + u32::from(offset + i)).into()),
            IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() + 0x1_0000 + u128::from(offset + i)).into()),
        })
        .collect()
}

/// 300 endpoints in three slices all get connections; then one slice is deleted.
#[test]
fn slow_hundreds_of_endpoints() {
    // A few pods answer at hundreds of addresses that are not theirs, which the policy role would block as
    // spoofing.
    let fixture = Fixture::up(&["--agent-arg=--disable=policy"]);

    let mut manifest = "apiVersion: v1\nkind: Service\nmetadata: {name: many}\n\
        spec: {ipFamilyPolicy: RequireDualStack, ports: [{port: 80, targetPort: 9000}]}\n---\n"
        .to_string();
    for family in Family::ALL {
        for number in 0..3 {
            let (pod, node) = if number < 2 {
                ("web2", "n2")
            } else {
                ("web3", "n3")
            };

            let addresses = slice_addresses(&fixture, family, number);
            let mut script = String::new();
            for ip in &addresses {
                script += &match ip {
                    IpAddr::V4(ip) => format!("ip addr add {ip}/32 dev eth0\n"),
                    IpAddr::V6(ip) => format!("ip addr add {ip}/128 dev eth0 nodad\n"),
                };
            }

            let added = fixture.lab.exec(pod, &["sh", "-ec", &script]);
            assert!(added.ok, "{added:?}");

            let endpoints: String = addresses.iter().map(|ip| endpoint(*ip, node, READY)).collect();
            let name = format!("many-{}-{number}", family.suffix());
            manifest += &slice(&name, "many", family, 9000, &endpoints);
        }
    }

    for pod in ["web2", "web3"] {
        start_address_server(&fixture, pod);
    }
    fixture.lab.apply(&manifest);

    for family in Family::ALL {
        let all: BTreeSet<IpAddr> = (0..3)
            .flat_map(|number| slice_addresses(&fixture, family, number))
            .collect();
        for member in ["near", "n1"] {
            // Each connection picks one of 300 endpoints: with 1,500 connections, the chance to miss a given
            // one is below 1 %.
            wait_until(
                &format!("{member} reaches hundreds of endpoints over {family:?}"),
                || {
                    let reached = reached_endpoints(&fixture, member, family, 1500, &all);
                    reached.is_some_and(|endpoints| endpoints.len() > 280)
                },
            );
        }

        let name = format!("many-{}-1", family.suffix());
        assert!(fixture.lab.kubectl(&["delete", "endpointslice", &name]).ok);

        let remaining: BTreeSet<IpAddr> = [0, 2]
            .into_iter()
            .flat_map(|number| slice_addresses(&fixture, family, number))
            .collect();
        wait_until(
            &format!("no connection reaches a removed endpoint over {family:?}"),
            || {
                let reached = reached_endpoints(&fixture, "near", family, 1000, &remaining);
                reached.is_some_and(|endpoints| endpoints.len() > 180)
            },
        );
    }
}

/// The endpoints reached by this many connections; `None` if one fails or reaches any other endpoint.
fn reached_endpoints(
    fixture: &Fixture,
    member: &str,
    family: Family,
    count: usize,
    allowed: &BTreeSet<IpAddr>,
) -> Option<BTreeSet<IpAddr>> {
    let to = fixture.target(&fixture.service("many"), family, "vip");
    let expected_sources = fixture.preserved_sources(member);

    let reached = fixture.netns(member).run(|| {
        let mut reached_endpoints = BTreeSet::new();
        for _ in 0..count {
            let Outcome::Answered { responder, source } = probe::send_request(Transport::Tcp, to, false)
            else {
                return None;
            };
            assert!(
                expected_sources.contains(&source),
                "{member} was seen as {source}"
            );

            let responder: IpAddr = responder.parse().unwrap();
            if !allowed.contains(&responder) {
                return None;
            }
            reached_endpoints.insert(responder);
        }
        Some(reached_endpoints)
    });
    reached.unwrap()
}

/// Answers on port 9000 of a pod with the address that was connected to, and the client's.
fn start_address_server(fixture: &Fixture, pod: &str) {
    let listener = fixture
        .netns(pod)
        .run(|| TcpListener::bind("[::]:9000").unwrap())
        .unwrap();

    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let own = stream.local_addr().unwrap();
                let peer = stream.peer_addr().unwrap();
                let mut line = String::new();
                if BufReader::new(&stream).read_line(&mut line).is_ok() {
                    // A client that disconnects early reports its own error.
                    let _ = (&stream).write_all(format!("{}\n{peer}\n", own.ip().to_canonical()).as_bytes());
                }
            });
        }
    });
}

fn affinity_service(name: &str, seconds: u32) -> String {
    format!(
        "apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  sessionAffinity: ClientIP
  sessionAffinityConfig: {{clientIP: {{timeoutSeconds: {seconds}}}}}
  selector: {{app: web}}
  ports: [{{port: 80}}]
---
"
    )
}

/// `sessionAffinity: ClientIP`: a client keeps its endpoint, from any port, until the timeout.
#[test]
fn slow_clients_with_affinity() {
    let fixture = Fixture::up(&[]);
    fixture
        .lab
        .apply(&(affinity_service("stay", 600) + &affinity_service("leave", 1)));

    let rows = [
        "near far | vip   | any: web2 kept, web3 kept",
        "n1       | vip   | any: web2 by n1, web3 by n1",
        "client   | n1    | any: web2 by n1, web3 by n1",
        "client   | n2    | any: web2 by n2, web3 by n2",
        "client   | lb@n1 | any: web2 by n1, web3 by n1",
    ];
    for name in ["stay", "leave"] {
        fixture.check(name, &rows.join("\n"));
    }

    let stay = fixture.service("stay");
    let leave = fixture.service("leave");
    for family in Family::ALL {
        for (member, target) in [
            ("near", "vip"),
            ("far", "vip"),
            ("n1", "vip"),
            ("client", "n1"),
            ("client", "lb@n2"),
        ] {
            let to = fixture.target(&stay, family, target);
            let first = responding_pod(&fixture, member, to);
            for _ in 0..25 {
                let next = responding_pod(&fixture, member, to);
                assert_eq!(next, first, "{member} to {target} over {family:?}");
            }
        }

        if fixture.mode == Mode::Ipvs {
            // IPVS remembers a client as long as one of its connections lingers (two minutes in TIME_WAIT,
            // `tcp_timeouts` in ip_vs_proto_tcp.c) and checks again a minute later.
            continue;
        }

        let to = fixture.target(&leave, family, "vip");
        let first = responding_pod(&fixture, "near", to);
        wait_until("a client moves after the affinity timeout", || {
            std::thread::sleep(std::time::Duration::from_millis(1300));
            responding_pod(&fixture, "near", to) != first
        });
    }
}

fn responding_pod(fixture: &Fixture, member: &str, to: Destination) -> String {
    let netns = fixture.netns(member);
    let outcome = netns.run(|| probe::send_request(Transport::Tcp, to, false));
    match outcome.unwrap() {
        Outcome::Answered { responder, .. } => responder,
        other => panic!("{member} to {}: {other:?}", to.address),
    }
}
