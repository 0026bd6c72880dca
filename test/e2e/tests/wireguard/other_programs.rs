//! wireguard-go and `wg` at the other end: as a laptop, and as a node with flannel.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;
use svcnet_api::types::PodCidr;
use svcnet_e2e::{CommandOutput, Lab, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::wireguard::stream::assert_transfer;
use crate::wireguard::{
    PathKind, SERVICE_ADDRESS, SERVICE_IP, WIREGUARD, await_path, await_status_text, pod_ips, reaches, shell,
    start_pods, status, svcnet_on, values,
};

/// A port on which a program of the host listens at all addresses, as sshd does.
const HOST_PORT: u16 = 2222;
/// The prefix of flannel's annotations.
const FLANNEL: &str = "flannel.alpha.coreos.com";

/// Starts wireguard-go on the lab's client. It ends with the lab.
fn start_device(lab: &Lab, purpose: &str) -> String {
    // Its control socket is in a directory of the host.
    let name = format!("{purpose}{}", std::process::id());
    shell(lab, "client", &format!("wireguard-go {name} >/dev/null 2>&1"));
    name
}

/// The items of a setting in a configuration for wg-quick, separated by spaces.
fn setting(config: &str, name: &str) -> String {
    let prefix = format!("{name} = ");
    let items = config.lines().find_map(|line| line.strip_prefix(&prefix));
    items.unwrap().replace(',', "")
}

/// What `wg-quick up` does, apart from DNS.
fn connect(lab: &Lab, device: &str, config: &str) {
    let addresses = setting(config, "Address");
    let networks = setting(config, "AllowedIPs");
    let script = format!(
        "wg setconf {device} /dev/stdin <<EOF\n{}\nEOF
        ip link set {device} mtu 1420 up
        for address in {addresses}; do ip address replace $address dev {device}; done
        for network in {networks}; do ip route replace $network dev {device}; done",
        config.replace("Address", "#").replace("DNS =", "#")
    );
    shell(lab, "client", &script);
}

/// Reads a QR code of the terminal with zbarimg.
fn scan(code: &str) -> String {
    let lines = code
        .lines()
        .filter_map(|line| line.strip_prefix("\x1b[30;107m")?.strip_suffix("\x1b[0m"));

    // A character has two pixels, one above the other.
    let mut rows: Vec<Vec<bool>> = Vec::new();
    for line in lines {
        rows.push(line.chars().map(|c| matches!(c, '█' | '▀')).collect());
        rows.push(line.chars().map(|c| matches!(c, '█' | '▄')).collect());
    }

    let mut image = format!("P5 {} {} 255\n", rows[0].len() * 4, rows.len() * 4).into_bytes();
    for row in rows.iter().flat_map(|row| [row; 4]) {
        image.extend(row.iter().flat_map(|is_dark| [if *is_dark { 0 } else { 255 }; 4]));
    }

    let mut file = tempfile::Builder::new().suffix(".pgm").tempfile().unwrap();
    file.write_all(&image).unwrap();

    let output = Command::new("zbarimg")
        .args(["--quiet", "--raw"])
        .arg(file.path())
        .stderr(Stdio::null())
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

fn annotate_as(lab: &Lab, kubeconfig: &Path, node: &str, annotation: &str) -> CommandOutput {
    let kubeconfig = kubeconfig.to_str().unwrap();
    lab.kubectl(&[
        "--kubeconfig",
        kubeconfig,
        "annotate",
        "--overwrite",
        "node",
        node,
        annotation,
    ])
}

/// A node changes neither its own VPN clients nor the key of another node.
fn assert_nodes_cannot_admit_others(lab: &Lab) {
    let create = [
        "token",
        "create",
        "--role",
        "node",
        "--node",
        "n1",
        "-o",
        "kubeconfig",
    ];
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(svcnet_on(lab, "n1", &create).text().as_bytes())
        .unwrap();

    annotate_as(lab, file.path(), "n1", "example.com/note=own").text();
    for (node, annotation) in [
        ("n1", "svcnet.io/vpn-clients=[]"),
        ("n2", "svcnet.io/wireguard={}"),
    ] {
        let refused = annotate_as(lab, file.path(), node, annotation);
        assert!(refused.err.contains("Forbidden"), "{refused:?}");
    }
}

/// Runs `svcnet vpn ARGS…` on the relay.
fn vpn(lab: &Lab, args: &[&str]) -> CommandOutput {
    svcnet_on(lab, "n1", &[&["vpn"], args].concat())
}

fn laptop_gets_response(lab: &Lab, url: &str) -> bool {
    let curl = ["curl", "-sk", "-m", "1", "--noproxy", "*", url];
    lab.exec("client", &curl).ok
}

/// Applies a NetworkPolicy for all pods that admits one peer.
#[track_caller]
fn allow_only(lab: &Lab, peer: &str) {
    lab.apply(&format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: web}}\n\
         spec: {{podSelector: {{}}, ingress: [{{from: [{peer}]}}]}}\n"
    ));
}

#[test]
fn a_laptop_reaches_services_and_names_as_far_as_policies_allow() {
    let lab = Lab::up(&[&WIREGUARD[..], &["--nodes", "2"]].concat());
    start_pods(&lab, 2);

    let config = scan(vpn(&lab, &["add", "anna", "-o", "qr"]).text());
    assert!(
        config.contains("DNS = 10.96.0.10, svc.cluster.local\n"),
        "{config}"
    );

    connect(&lab, &start_device(&lab, "vpn"), &config);
    reaches(&lab, "client", SERVICE_ADDRESS, &["web1", "web2"]);
    assert_eq!(lab.resolve_service("client", "web"), "10.96.0.80");
    assert_transfer(&lab, "client", "web2", &lab.pod_ip("web2"));
    await_status_text(&lab, "n1", "VPN client anna: from 172.30.0.100:");

    allow_only(&lab, "{podSelector: {}}");
    for pod in ["web1", "web2"] {
        let url = format!("http://{}/", lab.pod_ip(pod));
        wait_until(&format!("{pod} refuses the laptop"), || {
            !laptop_gets_response(&lab, &url)
        });
    }

    allow_only(&lab, "{ipBlock: {cidr: 10.244.255.254/32}}");
    reaches(&lab, "client", SERVICE_ADDRESS, &["web1", "web2"]);

    assert!(
        vpn(&lab, &["add", "anna"])
            .err
            .contains("already has a client anna")
    );
    assert!(
        vpn(&lab, &["add", "ben"])
            .text()
            .contains("Address = 10.244.255.253/32")
    );
    assert!(
        vpn(&lab, &["list"])
            .text()
            .contains("anna   10.244.255.254   n1 ")
    );
    assert_nodes_cannot_admit_others(&lab);

    // The key of the VPN outlasts that of its node.
    crate::wireguard::replace_key(&lab, "n1");
    reaches(&lab, "client", SERVICE_ADDRESS, &["web1", "web2"]);

    vpn(&lab, &["rm", "anna"]).text();
    wait_until("the laptop is locked out", || {
        !laptop_gets_response(&lab, "http://10.96.0.80/")
    });

    vpn(&lab, &["rm", "ben"]).text();
    wait_until("the VPN's port is closed", || {
        !shell(&lab, "n1", "ss -uln").contains(":51822")
    });
}

/// In userspace and IPVS mode, every ClusterIP is an address of the relay. The cluster DNS address always is.
#[test]
fn a_laptop_reaches_no_port_of_a_node() {
    let lab = Lab::up(&[&WIREGUARD[..], &["--nodes", "2", "--dual-stack"]].concat());
    start_pods(&lab, 2);
    let config = vpn(&lab, &["add", "anna", "-o", "config"]);
    connect(&lab, &start_device(&lab, "ports"), config.text());

    // Create the Service after the client, so that the relay must follow the change.
    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: both}\n\
         spec: {ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}\n",
    );
    let cluster_ips = values(&lab, "service/both", "{.spec.clusterIPs[*]}");

    // Collect each node's address on its bridge, and on its tunnel. With IPv6 the latter is an anycast
    // address, which accepts no TCP.
    let mut node_addresses = vec!["10.96.0.10".to_string()];
    for cidr in values(&lab, "nodes", "{.items[*].spec.podCIDRs[*]}") {
        let cidr: PodCidr = cidr.parse().unwrap();
        let tunnel = cidr.net().network();
        if tunnel.is_ipv4() {
            node_addresses.push(tunnel.to_string());
        }
        node_addresses.push(cidr.gateway().to_string());
    }

    let _listeners = ["n1", "n2"].map(|node| {
        let netns = NetNs::open(&lab.namespace(node)).unwrap();
        netns
            .run(|| TcpListener::bind(("::", HOST_PORT)))
            .unwrap()
            .unwrap()
    });
    for address in &node_addresses {
        wait_until(&format!("a pod reaches {address}"), || {
            accepts(&lab, "web1", address)
        });
    }

    for mode in [None, Some("userspace")] {
        if let Some(mode) = mode {
            lab.set_proxy_mode(mode);
            wait_until("the relay has switched", || {
                let table = shell(&lab, "n1", "ss -tln");
                table.contains("10.96.0.80:80")
            });
        }

        for address in &cluster_ips {
            reaches(&lab, "client", (address, 80), &["web1", "web2"]);
        }
        for address in pod_ips(&lab, "web2") {
            reaches(&lab, "client", (&address, 80), &["web2"]);
        }
        assert_eq!(lab.resolve_service("client", "web"), SERVICE_IP);

        std::thread::scope(|threads| {
            for address in node_addresses.iter().chain(&cluster_ips) {
                let lab = &lab;
                threads
                    .spawn(move || assert!(!accepts(lab, "client", address), "{address} in mode {mode:?}"));
            }
        });
    }
}

/// Whether a member can connect to [`HOST_PORT`] of an address.
fn accepts(lab: &Lab, member: &str, address: &str) -> bool {
    let to = SocketAddr::new(address.parse().unwrap(), HOST_PORT);
    let netns = NetNs::open(&lab.namespace(member)).unwrap();
    let connected = netns.run(|| TcpStream::connect_timeout(&to, Duration::from_secs(2)));
    connected.unwrap().is_ok()
}

/// The address of the lab's client; `family` is an option of `ip`.
fn client_address(lab: &Lab, family: &str) -> String {
    let script =
        format!("ip -br {family} address show dev eth0 scope global | awk '{{print $3}}' | cut -d/ -f1");
    shell(lab, "client", &script)
}

#[track_caller]
fn await_pod_cidrs(lab: &Lab, node: &str) -> Vec<String> {
    let text = until(&format!("{node} has pod CIDRs"), || {
        lab.value(&format!("node/{node}"), "{.spec.podCIDRs[*]}")
    });
    text.split(' ').map(str::to_string).collect()
}

fn flannel_annotation(lab: &Lab, node: &str, name: &str) -> String {
    let path = format!("{{.metadata.annotations.{}/{name}}}", FLANNEL.replace('.', "\\."));
    lab.value(&format!("node/{node}"), &path).unwrap()
}

/// flannel's tunnel for one family.
struct FlannelTunnel {
    data_annotation: &'static str,
    address_annotation: &'static str,
    port: u16,
}

/// The tunnels, in the order of a node's pod CIDRs.
const FLANNEL_TUNNELS: [FlannelTunnel; 2] = [
    FlannelTunnel {
        data_annotation: "backend-data",
        address_annotation: "public-ip",
        port: 51820,
    },
    FlannelTunnel {
        data_annotation: "backend-v6-data",
        address_annotation: "public-ipv6",
        port: 51821,
    },
];

/// Sets up the lab's client as flannel does in its default mode `separate`: a device for each family, from
/// the annotations alone.
#[test]
fn slow_a_node_with_flannels_wireguard_exchanges_packets_of_both_families() {
    let lab = Lab::up(&[&WIREGUARD[..], &["--nodes", "1", "--dual-stack"]].concat());
    lab.pod("web1", "n1", "app=web");

    let secret = shell(&lab, "client", "wg genkey");
    let public_key = shell(&lab, "client", &format!("echo {secret} | wg pubkey"));
    let data = json!({"PublicKey": public_key}).to_string();

    let node = json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": "old",
            "annotations": {
                format!("{FLANNEL}/kube-subnet-manager"): "true",
                format!("{FLANNEL}/backend-type"): "wireguard",
                format!("{FLANNEL}/backend-data"): data,
                format!("{FLANNEL}/public-ip"): client_address(&lab, "-4"),
                format!("{FLANNEL}/backend-v6-data"): data,
                format!("{FLANNEL}/public-ipv6"): client_address(&lab, "-6"),
            },
        },
    });
    lab.apply(&node.to_string());

    let flannel_cidrs = await_pod_cidrs(&lab, "old");
    let svcnet_cidrs = await_pod_cidrs(&lab, "n1");
    for (index, tunnel) in FLANNEL_TUNNELS.iter().enumerate() {
        let data = flannel_annotation(&lab, "n1", tunnel.data_annotation);
        let data: serde_json::Value = serde_json::from_str(&data).unwrap();
        let peer_key = data["PublicKey"].as_str().unwrap();
        // The agent updates its status only once a second.
        let reported_key = until("n1 reports its key", || {
            status(&lab, "n1")["key"].as_str().map(str::to_string)
        });
        assert_eq!(reported_key, peer_key);

        let port = tunnel.port;
        let peer_address = flannel_annotation(&lab, "n1", tunnel.address_annotation);
        let endpoint = SocketAddr::new(peer_address.parse().unwrap(), port);
        let peer_cidr = &svcnet_cidrs[index];
        let (own, _) = flannel_cidrs[index].split_once('/').unwrap();
        let config = format!(
            "[Interface]\nPrivateKey = {secret}\nListenPort = {port}\nAddress = {own}\n\
             [Peer]\nPublicKey = {peer_key}\nEndpoint = {endpoint}\nAllowedIPs = {peer_cidr}"
        );

        connect(&lab, &start_device(&lab, &format!("fl{}", port % 10)), &config);
        wait_until("the address is usable", || {
            lab.exec("web1", &["ping", "-c", "1", "-W", "1", own]).ok
        });
        assert_transfer(&lab, "web1", "client", own);
    }
    await_path(&lab, "n1", "old", PathKind::Direct);
}
