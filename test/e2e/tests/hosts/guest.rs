//! svcnet under another Kubernetes, installed as `svcnet manifest` says: with the settings of its pods and
//! with the rights of their service accounts.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use svcnet_e2e::{binary, until, wait_until};
use svcnet_netlink::netns::{OwnedNetNs, path_of};

use crate::hosts::access::{Permission, Server, permissions};
use crate::hosts::host::Host;
use crate::hosts::{AGENT, SERVER, connect};

const ADDRESS: &str = SERVER[0];

/// What a kubelet, kube-controller-manager and users write.
const OBJECTS: &str = "
apiVersion: v1
kind: Node
metadata: {name: g1}
spec: {podCIDR: 10.244.0.0/24, podCIDRs: [10.244.0.0/24]}
status: {addresses: [{type: InternalIP, address: 172.30.9.11}], conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {svcnet.io/hostname: web.local}}
spec: {type: LoadBalancer, clusterIP: 10.96.7.7, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {matchLabels: {app: web}}, ingress: [{ports: [{port: 80}]}]}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.9.240-172.30.9.250]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data: {a.override: rewrite name web.test web.default.svc.cluster.local}
---
apiVersion: v1
kind: Service
metadata: {name: direct}
spec: {type: LoadBalancer, loadBalancerClass: svcnet.io/node, ports: [{port: 8080}]}
";

const CLUSTER_POLICY_DEFINITION: &str = include_str!("../../lived-in/cluster-policy-definition.yaml");

const SANDBOX_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: made}
spec: {nodeName: g1, containers: [{name: c, image: i}]}
";

const SECOND_LOAD_BALANCER: &str = "
apiVersion: v1
kind: Service
metadata: {name: b}
spec: {type: LoadBalancer, ports: [{port: 80}]}
";

const SERVICE_WITHOUT_PODS: &str = "
apiVersion: v1
kind: Service
metadata: {name: idle}
spec: {selector: {app: idle}, ports: [{port: 80}]}
";

struct Guest {
    host: Host,
    admin: String,
    manifest: Vec<Value>,
    server: Server,
}

impl Guest {
    fn kubectl(&self, arguments: &[&str]) -> String {
        let words = [&["--kubeconfig", &self.admin], arguments].concat();
        self.host.run("kubectl", &words).out.trim().to_string()
    }

    fn apply(&self, text: &str) {
        let file = self.host.path("home/objects.yaml");
        fs::write(&file, text).unwrap();
        let applied = self
            .host
            .run("kubectl", &["--kubeconfig", &self.admin, "apply", "-f", &file]);
        assert!(applied.ok, "{applied:?}");
    }

    fn object(&self, kind: &str) -> &Value {
        let found = self.manifest.iter().find(|object| object["kind"] == kind);
        found.unwrap_or_else(|| panic!("the manifest has no {kind}"))
    }

    /// The manifest's kubeconfig, with the address and the account of this test.
    fn kubeconfig(&self, account: &str) -> String {
        let text = self.object("ConfigMap")["data"]["kubeconfig.yaml"]
            .as_str()
            .unwrap();
        let mut config: Value = serde_saphyr::from_str(text).unwrap();

        let token = self.host.path(account);
        fs::write(&token, account).unwrap();
        config["clusters"][0]["cluster"] = json!({"server": self.server.url});
        config["users"][0]["user"]["tokenFile"] = json!(token);

        let path = self.host.path(&format!("{account}.yaml"));
        fs::write(&path, config.to_string()).unwrap();
        path
    }

    /// The command line of the container in a DaemonSet or Deployment: its variables as flags.
    fn command(&self, kind: &str) -> Vec<String> {
        let pod = &self.object(kind)["spec"]["template"]["spec"];
        let container = &pod["containers"][0];
        let mut words = vec![container["args"][0].as_str().unwrap().to_string()];

        for variable in container["env"].as_array().unwrap() {
            let name = variable["name"]
                .as_str()
                .unwrap()
                .strip_prefix("SVCNET_")
                .unwrap();

            let field = variable["valueFrom"]["fieldRef"]["fieldPath"].as_str();
            let value = match (name, field) {
                ("KUBECONFIG", _) => self.kubeconfig(pod["serviceAccountName"].as_str().unwrap()),
                ("CNI_CONF_DIR", _) => self.host.path("net.d"),
                (_, Some("spec.nodeName")) => "g1".to_string(),
                (_, Some("status.hostIP")) => ADDRESS.to_string(),
                (_, field) => variable["value"]
                    .as_str()
                    .unwrap_or_else(|| panic!("{field:?}"))
                    .to_string(),
            };

            words.push(format!("--{}={value}", name.to_lowercase().replace('_', "-")));
        }
        words
    }

    fn start_controller(&mut self, what: &'static str, port: u16) {
        let mut words = self.command("Deployment");
        words.retain(|word| !word.starts_with("--metrics-bind-address"));
        words.push(format!("--metrics-bind-address=127.0.0.1:{port}"));
        words.push(format!("--data-dir={}", self.host.path(what)));
        words.push(format!("--config={}", self.host.path("home/config.yaml")));
        self.host.start(what, &words);
    }

    fn wait_for_external_ip(&self, service: &str) -> String {
        let path = "jsonpath={.status.loadBalancer.ingress[0].ip}";
        until(&format!("{service} has an external address"), || {
            let ip = self.kubectl(&["get", "svc", service, "-o", path]);
            (!ip.is_empty()).then_some(ip)
        })
    }
}

/// An API server without controllers, and in front of it one that grants what the manifest says.
fn start(mut host: Host) -> Guest {
    let admin = host.path("kubeconfig.yaml");
    let mut words = vec!["apiserver".to_string()];
    words.extend(host.directory_flags());
    words.extend(["--node-ip", ADDRESS, "--kubeconfig-out", &admin].map(str::to_string));
    host.start("apiserver", &words);
    wait_until("the API server answers", || {
        let version = host.run("kubectl", &["--kubeconfig", &admin, "version"]);
        version.ok
    });

    let printed = host.svcnet(&[
        "manifest",
        "--kubeconfig",
        &admin,
        "--api-server",
        "https://172.30.9.11:6443",
    ]);
    let documents = printed
        .text()
        .split("---\n")
        .filter(|text| !text.trim().is_empty());
    let manifest: Vec<Value> = documents
        .map(|text| serde_saphyr::from_str(text).unwrap())
        .collect();

    let server = Server::start(&host.ns, admin.clone().into(), permissions(&manifest));
    Guest {
        host,
        admin,
        manifest,
        server,
    }
}

/// Attaches a sandbox whose address only the agent reports. `svcnet pod run` may report its own first.
fn attach_sandbox(guest: &Guest) -> OwnedNetNs {
    guest.apply(SANDBOX_POD);
    let sandbox = OwnedNetNs::unique("guest").unwrap();
    let socket = guest.host.path("run/cni.sock");
    let config = json!({"cniVersion": "1.1.0", "name": "svcnet", "type": "svcnet", "socket": socket});
    let script = format!(
        "CNI_COMMAND=ADD CNI_CONTAINERID=made CNI_NETNS={} CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin \
         CNI_ARGS='K8S_POD_NAMESPACE=default;K8S_POD_NAME=made' {} cni <<<'{config}'",
        path_of(sandbox.name()).unwrap().display(),
        binary().display(),
    );
    guest.host.run("bash", &["-c", &script]).text();

    wait_until("the agent reports the sandbox's address", || {
        let address = guest.kubectl(&["get", "pod", "made", "-o", "jsonpath={.status.podIP}"]);
        !address.is_empty()
    });
    sandbox
}

fn check_names_and_node_address(guest: &Guest, client: &Host, address: &str) {
    for name in ["web.default.svc.cluster.local", "web.test"] {
        wait_until(&format!("{name} resolves"), || {
            let response = guest.host.run("dig", &["@10.96.0.10", "+short", "+time=2", name]);
            response.out.trim() == "10.96.7.7"
        });
    }

    let socket = client.ns.run(|| UdpSocket::bind((AGENT[0], 0))).unwrap().unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let octets = address.parse::<Ipv4Addr>().unwrap().octets();

    until("mDNS answers for web.local", || {
        let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03web\x05local\0\0\x01\0\x01";
        socket.send_to(query, "224.0.0.251:5353").unwrap();
        let mut response = [0; 512];
        socket.recv(&mut response).ok()?;
        let has_address = response.windows(4).any(|bytes| bytes == octets);
        has_address.then_some(())
    });
    assert_eq!(guest.wait_for_external_ip("direct"), ADDRESS);
}

/// Whether only `svcnet status` may need the permission.
fn is_for_status(permission: &Permission) -> bool {
    permission.account == "svcnet" && permission.verb == "list"
}

/// Only a repeated Event is patched.
fn is_optional(permission: &Permission) -> bool {
    ["svcnet", "svcnet-controller"].contains(&permission.account.as_str())
        && permission.verb == "patch"
        && permission.resource == "events"
}

/// The permissions that a request should have needed by the end of the test, but none has yet.
fn unused_permissions(guest: &Guest) -> Vec<Permission> {
    let mut unused = guest.server.unused();
    unused.retain(|permission| !is_optional(permission));
    eprintln!("unused: {unused:?}");
    unused
}

#[test]
fn the_rights_in_the_manifest_are_those_that_svcnet_needs() {
    let root = tempfile::tempdir().unwrap();
    let host = Host::new("g1", root.path());
    let client = Host::new("g2", root.path());
    connect(&host, &client);
    let mut guest = start(host);
    guest.apply(OBJECTS);

    let installed = guest.host.svcnet(&["cni", "install", &guest.host.path("bin")]);
    assert!(installed.ok, "{installed:?}");

    let mut agent = guest.command("DaemonSet");
    agent.extend(guest.host.directory_flags());
    agent.push("--mdns".to_string());
    guest.host.start("agent", &agent);
    guest.start_controller("controller", 10262);
    let address = guest.wait_for_external_ip("web");
    guest.start_controller("standby", 10263);

    wait_until("the agent accepts pods", || {
        guest.host.dir.join("run/cni.sock").exists()
    });
    let admin = guest.admin.clone();
    guest.host.start_pod("web1", ADDRESS, &admin);
    let pod = until("the pod has an address", || {
        let ip = guest.kubectl(&["get", "pod", "web1", "-o", "jsonpath={.status.podIP}"]);
        (!ip.is_empty()).then_some(ip)
    });

    // Create the slice, as kube-controller-manager would.
    guest.apply(&format!(
        "apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: web, labels: {{kubernetes.io/service-name: web}}}}
addressType: IPv4
ports: [{{port: 80}}]
endpoints: [{{addresses: [{pod}], nodeName: g1}}]"
    ));

    for (from, url) in [
        (&guest.host, "http://10.96.7.7/".to_string()),
        (&client, format!("http://{address}/")),
    ] {
        wait_until(&format!("{url} is answered"), || {
            let response = from.run("curl", &["-s", "--noproxy", "*", "--max-time", "2", &url]);
            response.out.trim() == "web1"
        });
    }

    check_names_and_node_address(&guest, &client, &address);
    let _sandbox = attach_sandbox(&guest);

    // The other replica takes over.
    guest.host.stop("controller", Signal::SIGTERM);
    guest.apply(SECOND_LOAD_BALANCER);
    guest.wait_for_external_ip("b");
    // The endpoints of `b` and the deletion of namespaces are left to the controllers of the cluster.
    let slices = guest.kubectl(&["get", "endpointslices", "-o", "name"]);
    assert_eq!(
        slices
            .lines()
            .filter(|name| !name.ends_with("/kubernetes"))
            .count(),
        1,
        "{slices}"
    );

    // The agent starts to watch ClusterNetworkPolicies.
    guest.apply(CLUSTER_POLICY_DEFINITION);
    // The agent deletes its status.
    guest.kubectl(&["delete", "svc", "web"]);

    wait_until("the roles have needed their rights", || {
        unused_permissions(&guest).iter().all(is_for_status)
    });
    assert_eq!(guest.server.refused(), BTreeSet::new());

    // `svcnet status` looks there for the reason why a Service has no endpoints.
    guest.apply(SERVICE_WITHOUT_PODS);
    let status = guest
        .host
        .svcnet(&["status", "--kubeconfig", &guest.kubeconfig("svcnet")]);
    assert!(status.out.contains("default/idle"), "{status:?}");
    wait_until("every right has been needed", || {
        unused_permissions(&guest).is_empty()
    });
}
