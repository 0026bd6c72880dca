//! Host ports alongside Services, programs and other containers.

use std::net::TcpListener;
use std::process::{Command, Output};

use serde_json::json;
use svcnet_e2e::Lab;
use svcnet_e2e::chain::{Attached, Chain};
use svcnet_netlink::netns::OwnedNetNs;

fn get_api_version() -> Output {
    let url = "https://10.96.0.1/version";
    let arguments = [
        "-sk",
        "--noproxy",
        "*",
        "--retry",
        "9",
        "--retry-connrefused",
        "--max-time",
        "60",
        url,
    ];
    Command::new("curl").args(arguments).output().unwrap()
}

/// In userspace mode the node accepts connections to ClusterIPs itself. An ingress with hostPort 443 must not
/// capture those to the API.
#[test]
fn host_ports_do_not_capture_services_in_userspace_mode() {
    let lab = Lab::up_with_proxy_mode("userspace", &["--nodes", "1"]);
    let chain = Chain::of(&lab, "n1", "1.0.0");
    let ingress = OwnedNetNs::unique("e2e-ingress").unwrap();
    let client = OwnedNetNs::unique("e2e-client").unwrap();

    let mut with_port = Attached::pod("ingress", ingress.path());
    with_port.runtime =
        json!({ "portMappings": [{ "hostPort": 443, "containerPort": 443, "protocol": "tcp" }] });
    chain.add(&with_port).unwrap();
    chain.add(&Attached::pod("client", client.path())).unwrap();

    // Nothing listens in the ingress pod: a captured connection would be refused.
    for netns in [&*client, &chain.node] {
        let response = netns.run(get_api_version).unwrap();
        assert!(
            String::from_utf8_lossy(&response.stdout).contains("gitVersion"),
            "{response:?}"
        );
    }
}

/// Concurrent requests share decisions and transactions, but each gets the result for its own port.
#[test]
fn concurrent_containers_get_exactly_the_free_ports() {
    const TAKEN: u16 = 20_003;

    let lab = Lab::up(&["--nodes", "1"]);
    let chain = Chain::of(&lab, "n1", "1.0.0");
    let _program = chain
        .node
        .run(|| TcpListener::bind(("0.0.0.0", TAKEN)))
        .unwrap()
        .unwrap();

    std::thread::scope(|scope| {
        for port in 20_000..20_008 {
            let lab = &lab;
            let chain = &chain;
            scope.spawn(move || {
                let netns = OwnedNetNs::unique("e2e-host-port").unwrap();
                let mut container = Attached::pod(&format!("pod-{port}"), netns.path());
                // Without a UID, the listener could be Podman's own for this container.
                container.args += &format!(";K8S_POD_UID=uid-{port}");
                let mapping = json!({"hostPort": port, "containerPort": 80, "protocol": "tcp"});
                container.runtime = json!({"portMappings": [mapping]});

                for _ in 0..5 {
                    let added = chain.add(&container);
                    assert_eq!(added.is_ok(), port != TAKEN, "{port}: {added:?}");
                    assert_eq!(is_mapped(lab, port), added.is_ok(), "{port}");

                    if let Ok(result) = added {
                        chain.del(&container, &result).unwrap();
                        assert!(!is_mapped(lab, port), "{port}");
                    }
                }
            });
        }
    });
}

fn is_mapped(lab: &Lab, port: u16) -> bool {
    let table = lab.exec("n1", &["nft", "list", "table", "ip", "svcnet-hostport"]);
    table.out.contains(&format!("tcp . {port}"))
}
