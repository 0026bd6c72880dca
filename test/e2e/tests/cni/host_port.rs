//! A host port alongside Services whose connections the node itself accepts.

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
