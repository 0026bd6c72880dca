//! The guides in docs/: each shell block runs on the machines that its first line names. The tests set up
//! only what a guide lists as prerequisites. These machines have no container runtime, so `svcnet pod run`
//! replaces the Deployment. `test/hosts/run guides` follows the guides unchanged.

use std::collections::BTreeMap;

use svcnet_e2e::Machine;

use crate::lan::certificates::Pebble;
use crate::lan::home::{SECONDARY, start_dns_hosting, start_resolver};
use crate::lan::names::start_avahi;
use crate::lan::network::{Network, ROUTER};

/// How the line that joins a host begins. A guide shortens it.
const JOIN_LINE: &str = "(echo ";

type Machines = BTreeMap<&'static str, Machine>;

fn machines(network: &mut Network, hosts: &[(&'static str, u8)]) -> Machines {
    let all = [("router", ROUTER), ("laptop", 50)]
        .into_iter()
        .chain(hosts.iter().copied());
    all.map(|(name, number)| (name, network.machine(name, number)))
        .collect()
}

/// The text of a guide, with `stand_in` instead of the command `deployment`.
fn without_containers(page: &str, deployment: &str, stand_in: &str) -> String {
    let mut text = std::fs::read_to_string(format!("../../docs/{page}")).unwrap();
    for (original, replacement) in [
        (deployment, stand_in),
        (
            "./install.sh server --with-kubelet",
            "export KUBECONFIG=/etc/svcnet/kubeconfig.yaml\n./install.sh server",
        ),
        ("# prints: Welcome to nginx", "# prints: web"),
    ] {
        assert!(text.contains(original), "{page} lacks {original:?}");
        text = text.replace(original, replacement);
    }
    text
}

/// Returns the number of commands whose output was checked.
fn follow(page: &str, machines: &mut Machines) -> usize {
    let mut checked = 0;
    let mut printed = String::new();
    for block in page.split("```sh\n").skip(1) {
        let (block, _) = block.split_once("\n```").unwrap();
        let (names, script) = block.split_once('\n').unwrap();
        let script = if script.starts_with(JOIN_LINE) {
            let line = printed.lines().find(|line| line.starts_with(JOIN_LINE));
            line.unwrap().to_string()
        } else {
            script.to_string()
        };

        for name in names.strip_prefix("# on ").unwrap().split(", ") {
            let machine = machines.get_mut(name).unwrap();
            if !script.contains("# prints: ") {
                // A failing command ends the shell, which fails the test.
                printed = machine.run(&format!("set -e\n{script}\nset +e"));
                continue;
            }
            // Changes take a moment to apply.
            for line in script.lines() {
                let (command, expected) = line.split_once("# prints: ").unwrap();
                machine.until(command, expected);
                checked += 1;
            }
        }
    }
    checked
}

#[test]
fn the_guide_for_one_box_works() {
    let mut network = Network::new();
    let mut machines = machines(&mut network, &[("box", 11)]);
    let pebble = Pebble::new("192.168.1.1");
    let _hosting = start_dns_hosting(&mut network, &pebble);
    let router = machines.get_mut("router").unwrap();
    start_resolver(router, "--host-record=admin.example.com,192.168.1.242");
    let root = pebble.start(router, &format!("{SECONDARY}:53"), 86_400);

    let laptop = machines.get_mut("laptop").unwrap();
    start_avahi(laptop, "laptop");
    laptop.run(&format!("export CURL_CA_BUNDLE={root}"));
    machines.get_mut("box").unwrap().run(&format!(
        "export SVCNET_ACME_SERVER={} SVCNET_ACME_CA_FILE={} SSL_CERT_FILE={}",
        pebble.url(),
        pebble.path("server.crt"),
        pebble.path("api.crt")
    ));

    let page = without_containers(
        "guide-one-box.md",
        "kubectl create deployment web --image nginx",
        "svcnet pod run web --label app=web --container-port 80 &",
    );
    assert!(follow(&page, &mut machines) >= 4);
}

#[test]
fn slow_the_guide_for_three_servers_works() {
    let servers = [("s1", 11), ("s2", 12), ("s3", 13)];
    let mut network = Network::new();
    let mut machines = machines(&mut network, &servers);
    machines.get_mut("router").unwrap().run(
        "sysctl -w net.ipv4.ip_forward=1 && mkdir -p /run/bird /etc/bird &&
        echo 'router id 192.168.1.1; protocol device {}' >/etc/bird/bird.conf && bird",
    );

    for (name, _) in servers {
        let server = machines.get_mut(name).unwrap();
        server.run("export KUBECONFIG=/etc/svcnet/kubeconfig.yaml");
    }

    let page = without_containers(
        "guide-three-servers.md",
        "# on s2\nkubectl create deployment web --image nginx --replicas 3",
        "# on s2, s3\nsvcnet pod run web-$(hostname) --label app=web --container-port 80 &",
    );
    assert!(follow(&page, &mut machines) >= 4);
}
