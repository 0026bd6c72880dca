//! Replies leave through the link of the request, whatever a VPN client on the node does to its routes.

use std::net::{IpAddr, SocketAddr, TcpListener};

use svcnet_e2e::{Lab, binary, until, wait_until};
use svcnet_netlink::netns::NetNs;

use crate::operations::traffic::{
    FRONTENDS, SERVICE, TUNNEL, WG_QUICK, connect, data_dir, responds, shell, start_web2,
};

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  defaultBackend: {service: {name: web, port: {number: 80}}}
---
apiVersion: v1
kind: Service
metadata: {name: external}
spec:
  externalIPs: [198.51.100.7]
  selector: {app: web}
  ports: [{port: 80}]
";
const OTHER_FRONTENDS: [&str; 3] = ["172.30.0.12:80", "[fd00:172:30::12]:80", "198.51.100.7:80"];

/// The lab's client is the router of n2, and also the host behind it, at these addresses.
const REMOTE_ADDRESSES: [&str; 2] = ["203.0.113.9", "2001:db8::9"];
const ROUTER: &str = "ip address add 203.0.113.9/32 dev lo; ip address add 2001:db8::9/128 dev lo
ip route add 198.51.100.7 via 172.30.0.12";

const WG_QUICK_DOWN: &str = "for f in -4 -6; do
  ip $f rule delete table 51820; ip $f rule delete table main suppress_prefixlength 0
  ip $f route flush table 51820
done";
/// `VERB` is `add` or `delete`.
const OPENVPN: &str = "for net in 0.0.0.0/1 128.0.0.0/1 ::/1 8000::/1; do ip route VERB $net dev tun0; done";
const SPLIT_TUNNEL: &str = "for net in 203.0.113.0/24 2001:db8::/32; do ip route VERB $net dev tun0; done";
const TAILSCALE: &str =
    "for f in -4 -6; do ip $f route VERB default dev tun0 table 52; ip $f rule VERB pref 5270 table 52; done";
/// Keeps the LAN and the cluster's networks out of the tunnel.
const TAILSCALE_LAN: &str = "
for net in 172.30.0.0/24 10.244.0.0/16 10.96.0.0/12 fd00:172:30::/64 fd00:10:244::/48 fd00:10:96::/112; do
  ip route add throw $net table 52
done";

/// What svcnet has set up on a node for its uplinks.
#[derive(Debug, PartialEq)]
struct UplinkState {
    /// Tables, rules and routes, as `nft` and `ip` list them.
    objects: Vec<String>,
    rp_filter: u8,
}

/// The state of n2 as the test sets it up.
const UNTOUCHED: UplinkState = UplinkState {
    objects: Vec::new(),
    rp_filter: 1,
};

#[test]
fn slow_replies_leave_through_the_link_of_the_request() {
    let lab = Lab::up_with_proxy_mode(
        "nftables",
        &[
            "--nodes",
            "2",
            "--dual-stack",
            "--agent-arg=--external-ip-range=198.51.100.7/32",
        ],
    );
    let node = lab.namespace("n2");
    start_web2(&lab);
    lab.apply(&[SERVICE, INGRESS].join("---"));

    shell(&lab.namespace("client"), ROUTER);
    shell(
        &node,
        &[TUNNEL, TAILSCALE_LAN, "sysctl -qw net.ipv4.conf.all.rp_filter=1"].join("\n"),
    );
    await_replies(&lab, "no VPN");
    assert_eq!(uplink_state(&node), UNTOUCHED);

    for vpn in [OPENVPN, SPLIT_TUNNEL, TAILSCALE] {
        shell(&node, &vpn.replace("VERB", "add"));
        await_replies(&lab, vpn);
        shell(&node, &vpn.replace("VERB", "delete"));
        wait_until("a host without a VPN has nothing for it", || {
            uplink_state(&node) == UNTOUCHED
        });
    }

    // With rules of svcnet in place, those of wg-quick go before them.
    shell(&node, &OPENVPN.replace("VERB", "add"));
    await_replies(&lab, OPENVPN);
    shell(&node, &[WG_QUICK, &OPENVPN.replace("VERB", "delete")].join("\n"));
    await_replies(&lab, "wg-quick");
    shell(&node, &[WG_QUICK_DOWN, WG_QUICK].join("\n"));
    await_replies(&lab, "a restart of wg-quick");

    // Other programs of the host keep the VPN's routes.
    let netns = NetNs::open(&node).unwrap();
    let _listener = netns.run(|| TcpListener::bind("0.0.0.0:2222")).unwrap().unwrap();
    let to_host = |from| {
        connect(
            &lab.namespace("client"),
            from,
            "172.30.0.12:2222".parse().unwrap(),
        )
    };
    until("the LAN reaches the host", || to_host(None));
    assert!(to_host(REMOTE_ADDRESSES[0].parse().ok()).is_none());

    lab.lab(&["node", "stop"], &["n2", "--keep-pods"]).text();
    lab.lab(&["node", "start"], &["n2", "--agent-arg=--proxy-mode=userspace"])
        .text();
    await_replies(&lab, "wg-quick in userspace mode");

    lab.lab(&["node", "stop"], &["n2"]).text();
    let config = data_dir(&lab, "n2").with_file_name("etc/config.yaml");
    let svcnet = binary();
    let config = config.to_string_lossy();
    lab.exec("n2", &[&svcnet.to_string_lossy(), "cleanup", "--config", &config])
        .text();
    assert_eq!(uplink_state(&node), UNTOUCHED);
}

fn await_replies(lab: &Lab, with: &str) {
    for to in FRONTENDS.iter().chain(&OTHER_FRONTENDS) {
        let to: SocketAddr = to.parse().unwrap();
        let from: IpAddr = REMOTE_ADDRESSES[usize::from(to.is_ipv6())].parse().unwrap();
        wait_until(&format!("{to} replies with {with}"), || {
            responds(&lab.namespace("client"), Some(from), to)
        });
    }
}

fn uplink_state(node: &str) -> UplinkState {
    let script = "{ nft list tables; for f in -4 -6; do ip $f rule; ip $f route show table all; done; } |
                  grep -E 'svcnet-uplinks|(lookup|table) 115[0-9]{3}( |$)' || true";
    let objects = shell(node, script);
    let rp_filter = shell(node, "sysctl -n net.ipv4.conf.all.rp_filter");

    UplinkState {
        objects: objects.lines().map(str::to_string).collect(),
        rp_filter: rp_filter.parse().unwrap(),
    }
}
