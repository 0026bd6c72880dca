//! Commands and requests in the namespaces of a lab, without starting svcnet or curl for each.

use std::io::Write as _;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use svcnet_cni::ipam::leases_of;
use svcnet_e2e::{CommandOutput, Lab, chain};
use svcnet_netlink::netns::NetNs;

/// A lost SYN is not worth waiting for: callers poll.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// A dual-stack Service for the pods `app=web`, with [`FRONTENDS`].
pub(crate) const SERVICE: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: metallb-system}
spec:
  addresses: [172.30.0.240/32, 'fd00:172:30::240/128']
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
spec:
  nodeSelectors: [{matchLabels: {kubernetes.io/hostname: n2}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  ports: [{port: 80, nodePort: 30080}]
";
/// The LoadBalancer addresses, and the node port and the host port 8080 of n2.
pub(crate) const FRONTENDS: [&str; 6] = [
    "172.30.0.240:80",
    "[fd00:172:30::240]:80",
    "172.30.0.12:30080",
    "[fd00:172:30::12]:30080",
    "172.30.0.12:8080",
    "[fd00:172:30::12]:8080",
];

const WEB2: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web2, labels: {app: web}}
spec:
  nodeName: n2
  containers:
  - name: web
    image: traefik/whoami
    ports: [{containerPort: 80, hostPort: 8080}]
";

/// A tunnel that drops all packets, beside default routes through the lab's client.
pub(crate) const TUNNEL: &str = "
ip route replace default via 172.30.0.100; ip -6 route replace default via fd00:172:30::100
ip link add tun0 type veth peer name void; ip link set tun0 arp off up; ip link set void up";
/// The commands of wg-quick, whose rules have no priority.
pub(crate) const WG_QUICK: &str = "for f in -4 -6; do
  ip $f route add default dev tun0 table 51820
  ip $f rule add not fwmark 51820 table 51820; ip $f rule add table main suppress_prefixlength 0
done";

pub(crate) fn try_shell(namespace: &str, script: &str) -> CommandOutput {
    let run = || Command::new("sh").args(["-ec", script]).output().unwrap();
    NetNs::open(namespace).unwrap().run(run).unwrap().into()
}

#[track_caller]
pub(crate) fn shell(namespace: &str, script: &str) -> String {
    try_shell(namespace, script).text().to_string()
}

pub(crate) fn connect(namespace: &str, from: Option<IpAddr>, to: SocketAddr) -> Option<TcpStream> {
    let open = || Socket::new(Domain::for_address(to), Type::STREAM, None).unwrap();
    let socket = NetNs::open(namespace).unwrap().run(open).unwrap();
    if let Some(from) = from {
        socket.bind(&SocketAddr::new(from, 0).into()).unwrap();
    }
    socket.connect_timeout(&to.into(), CONNECT_TIMEOUT).ok()?;
    Some(socket.into())
}

/// The body of the response for the host `web.test`.
pub(crate) fn request(mut stream: TcpStream) -> Option<String> {
    stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: web.test\r\nConnection: close\r\n\r\n")
        .ok()?;

    let response = std::io::read_to_string(stream).ok()?;
    let (_, body) = response.split_once("\r\n\r\n")?;
    Some(body.to_string())
}

/// Whether a pod whose name starts with `web` responds.
pub(crate) fn responds(namespace: &str, from: Option<IpAddr>, to: SocketAddr) -> bool {
    connect(namespace, from, to)
        .and_then(request)
        .is_some_and(|body| body.contains("web"))
}

/// Starts the pod `web2` on n2, with the host port 8080, and returns the name of its namespace.
pub(crate) fn start_web2(lab: &Lab) -> String {
    lab.apply(WEB2);
    lab.pod_ip("web2");

    let leases = leases_of(&data_dir(lab, "n2"));
    leases[0]
        .netns
        .file_name()
        .unwrap()
        .to_string_lossy()
        .into_owned()
}

pub(crate) fn data_dir(lab: &Lab, node: &str) -> PathBuf {
    chain::dir(lab, node, "dataDir")
}
