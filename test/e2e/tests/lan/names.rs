//! mDNS with Avahi, and the LAN zone with dnsmasq.

use serde_json::json;
use svcnet_e2e::{Lab, Machine, until};

use crate::lan::{await_healthy_status, await_output, kubectl};

const OBJECTS: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.0.240-172.30.0.250]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
---
apiVersion: v1
kind: Service
metadata:
  name: web
  annotations: {svcnet.io/hostname: 'web.local, web.lab.home.arpa', metallb.io/loadBalancerIPs: 172.30.0.250}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}
";

pub(crate) fn start_avahi(machine: &mut Machine, host_name: &str) {
    machine.run(&format!(
        "[ -S /run/dbus/system_bus_socket ] || dbus-daemon --system --nopidfile
        printf '[server]\\nhost-name={host_name}\\nuse-ipv6=no\\nallow-interfaces=eth0\\n' >/run/avahi.conf
        avahi-daemon -f /run/avahi.conf --no-drop-root --no-chroot --no-rlimits \
          >/run/avahi.log 2>&1 & avahi=$!"
    ));
    machine.until("cat /run/avahi.log", &format!("Host name is {host_name}.local"));
}

fn resolve(name: &str) -> String {
    format!("avahi-resolve -4 -n {name}")
}

fn lab() -> Lab {
    let lab = Lab::up(&["--agent-arg=--mdns", "--agent-arg=--lan-zone=lab.home.arpa"]);
    lab.pod("web", "n1", "app=web");
    lab
}

fn ingress_address(lab: &Lab) -> String {
    until("the Ingress has an address from the pool", || {
        let address = lab.value("ingress/shop", "{.status.loadBalancer.ingress[0].ip}");
        address.filter(|address| address.starts_with("172.30.0.24"))
    })
}

#[test]
fn avahi_resolves_names_and_the_first_host_keeps_a_contested_one() {
    let lab = lab();
    let mut client = Machine::of(&lab, "client");
    let mut node = Machine::of(&lab, "n2");
    start_avahi(&mut client, "nas");
    start_avahi(&mut node, "n2");

    lab.apply(OBJECTS);
    // The node that runs Avahi announces the addresses.
    let preferred = json!({"weight": 1, "preference": {"matchLabels": {"kubernetes.io/hostname": "n2"}}});
    let patch = json!({"spec": {"preferredNodeSelectors": [preferred]}});
    kubectl(
        &lab,
        &format!("-n metallb-system patch l2advertisement first --type merge -p {patch}"),
    );
    kubectl(
        &lab,
        "create ingress shop --rule shop.local/*=web:80 --rule nas.local/*=web:80",
    );

    let ingress = ingress_address(&lab);
    await_output(&lab, &["status"], &["n2: names published by mDNS on eth0: 2"]);
    client.until(&resolve("web.local"), "172.30.0.250");
    client.until(&resolve("shop.local"), &ingress);
    client.until(&resolve("n2.local"), "172.30.0.12");

    await_output(
        &lab,
        &["status"],
        &[
            "[LanNameConflict]",
            "nas.local is not published, because the host 172.30.0.100 has it",
        ],
    );
    node.until(&resolve("nas.local"), "172.30.0.100");
    client.run("! grep -i conflict /run/avahi.log");
    let (_, late) = client.try_run("timeout 60 avahi-publish -a -R web.local 172.30.0.100");
    assert!(late.contains("collision"), "{late}");

    // Malformed datagrams, and then the failure of the responder's node.
    client.run(
        r#"python3 -c 'import random, socket
sender = socket.socket(type=socket.SOCK_DGRAM)
sender.bind(("172.30.0.100", 0))
random.seed(1)
for _ in range(20000): sender.sendto(bytes(5) + random.randbytes(200), ("224.0.0.251", 5353))'"#,
    );
    await_output(&lab, &["status"], &["n2: names published by mDNS on eth0: 2"]);
    lab.lab(&["node", "cut"], &["n2"]).text();
    // A new daemon has an empty cache, and frees the name.
    client.run("kill $avahi; wait $avahi; :");
    start_avahi(&mut client, "laptop");
    client.until(&resolve("web.local"), "172.30.0.250");
    client.until(&resolve("nas.local"), &ingress);

    kubectl(&lab, "delete service web");
    client.until(&format!("{} 2>&1 || :", resolve("web.local")), "Timeout reached");
}

#[test]
fn slow_avahi_keeps_a_name_that_has_only_an_ipv6_address_among_hundreds() {
    let lab = lab();
    let mut client = Machine::of(&lab, "client");
    start_avahi(&mut client, "nas");
    client.run("avahi-publish -a -R storage.local fd00::5 >/run/publish.log 2>&1 &");
    client.until("cat /run/publish.log", "Established");

    let names: Vec<String> = (0..400).map(|number| format!("h{number}.local")).collect();
    lab.apply(&OBJECTS.replace(
        "web.local",
        &format!("{},nas.local,storage.local", names.join(",")),
    ));

    let parts = [
        "names published by mDNS on eth0: 400",
        "nas.local is not published",
        "storage.local is not published",
    ];
    await_output(&lab, &["status"], &parts);
    client.until(&resolve("h399.local"), "172.30.0.250");
    client.run("! grep -i 'conflict\\|collision' /run/avahi.log /run/publish.log");
}

#[test]
fn slow_dnsmasq_and_unbound_forward_the_lan_zone() {
    let lab = lab();
    lab.apply(OBJECTS);
    kubectl(
        &lab,
        "create ingress shop --rule shop.lab.home.arpa/*=web:80 --rule *.apps.lab.home.arpa/*=web:80",
    );
    let ingress = ingress_address(&lab);
    let server = until("the zone has an address", || {
        let path = "jsonpath={.status.loadBalancer.ingress[0].ip}";
        let address = lab.kubectl(&["-n", "kube-system", "get", "service", "lan-dns", "-o", path]);
        (!address.out.is_empty()).then_some(address.out)
    });

    let mut router = Machine::of(&lab, "client");
    router.run(&format!(
        "dnsmasq -C /dev/null --no-resolv --cache-size=0 --server=/lab.home.arpa/{server}"
    ));
    for (name, address) in [("web", "172.30.0.250"), ("shop", &ingress), ("a.apps", &ingress)] {
        for transport in ["+notcp", "+tcp"] {
            router.until(
                &format!("dig +short +time=2 {transport} @127.0.0.1 {name}.lab.home.arpa"),
                address,
            );
        }
    }

    router.until("dig @127.0.0.1 none.lab.home.arpa", "status: NXDOMAIN");
    for outside in ["example.com", "kubernetes.default.svc.cluster.local"] {
        let response = router.run(&format!("dig @{server} {outside}"));
        assert!(response.contains("status: REFUSED"), "{response}");
    }

    // The settings from `local-zone` on are those of docs/lan-names.md.
    router.run(&format!(
        r#"echo 'server:
          interface: 127.0.0.1@5300
          username: ""
          chroot: ""
          pidfile: ""
          local-zone: "home.arpa." nodefault
          domain-insecure: "lab.home.arpa."
          private-domain: "lab.home.arpa."
        stub-zone:
          name: "lab.home.arpa."
          stub-addr: {server}' >/run/unbound.conf && unbound -c /run/unbound.conf"#
    ));
    router.until("dig +short -p 5300 @127.0.0.1 lab.home.arpa NS", "lab.home.arpa.");
    router.until("dig +short -p 5300 @127.0.0.1 web.lab.home.arpa", "172.30.0.250");
    await_healthy_status(&lab);
}
