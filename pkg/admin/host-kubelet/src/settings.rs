//! The kubelet's configuration, kubeconfig and flags.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::config::Kubeconfig;
use serde_json::{Map, Value, json};
use svcnet_runtime::resolv_conf::ResolvConf;

use crate::container_runtime::CgroupDriver;
use crate::eviction;
use crate::files::Files;

/// systemd-resolved serves this host on a loopback address, which pods cannot reach, and lists its own name
/// servers here.
const UPSTREAM_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How long the kubelet accepts a revoked token or certificate. Its own defaults are 2 and 5 minutes.
const REVIEW_CACHE_TTL: &str = "5s";

/// The kubelet settings that follow from the local agent and container runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub node: String,
    /// The node's addresses, the preferred one first.
    pub addresses: Vec<IpAddr>,
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    /// The socket of the container runtime.
    pub runtime: PathBuf,
    pub cgroup_driver: CgroupDriver,
    /// The name servers of pods with `dnsPolicy: Default`.
    pub resolv_conf: PathBuf,
}

impl Settings {
    /// A KubeletConfiguration. The fields of `own`, which the user has set, override it.
    pub fn configuration(&self, files: &Files, own: &Value) -> Value {
        let mut configuration = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {
                "anonymous": {"enabled": false},
                "webhook": {"enabled": true, "cacheTTL": REVIEW_CACHE_TTL},
                // Authenticates the servers, which present a certificate from the cluster's CA.
                "x509": {"clientCAFile": files.authority()},
            },
            "authorization": {
                "mode": "Webhook",
                "webhook": {"cacheAuthorizedTTL": REVIEW_CACHE_TTL},
            },
            "cgroupDriver": self.cgroup_driver.name(),
            "clusterDNS": self.cluster_dns,
            "clusterDomain": self.cluster_domain,
            "containerRuntimeEndpoint": format!("unix://{}", self.runtime.display()),
            "evictionPressureTransitionPeriod": eviction::TRANSITION_PERIOD,
            // Since 1.35, kubelets reject hosts with cgroup v1 by default.
            "failCgroupV1": false,
            // By default, pods still use no swap (`memorySwap`).
            "failSwapOn": false,
            "resolvConf": self.resolv_conf,
        });
        json_patch::merge(&mut configuration, own);
        // Such a runtime starts no sandbox with another driver. The reverse mismatch can work.
        if self.cgroup_driver == CgroupDriver::Systemd {
            configuration["cgroupDriver"] = self.cgroup_driver.name().into();
        }
        configuration["evictionHard"] = json!(eviction::hard(own, &eviction::DEFAULTS));
        configuration
    }

    pub fn flags(&self, files: &Files) -> Vec<String> {
        let addresses: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
        vec![
            files.configuration_flag(),
            format!("--kubeconfig={}", files.kubeconfig().display()),
            format!("--hostname-override={}", self.node),
            format!("--node-ip={}", addresses.join(",")),
        ]
    }
}

/// Selects the resolv.conf for pods on this host.
pub fn host_resolv_conf() -> &'static Path {
    let host = ResolvConf::read(Path::new(RESOLV_CONF)).unwrap_or_default();
    let servers: Vec<IpAddr> = host.servers.iter().map(|server| server.address).collect();
    resolv_conf(&servers)
}

/// Selects the resolv.conf for pods, given the host's name servers.
pub fn resolv_conf(servers: &[IpAddr]) -> &'static Path {
    let is_local = !servers.is_empty() && servers.iter().all(IpAddr::is_loopback);
    if is_local && Path::new(UPSTREAM_RESOLV_CONF).exists() {
        Path::new(UPSTREAM_RESOLV_CONF)
    } else {
        Path::new(RESOLV_CONF)
    }
}

/// Builds a kubeconfig with the credentials of the local agent. Because the agent renews them, the kubelet
/// requests them with `command` instead of keeping a copy. A kubelet supports only one server URL, so with
/// several servers it connects through the Service `kubernetes`.
pub fn kubeconfig(agent: &Kubeconfig, api_service: Option<IpAddr>, command: &[PathBuf]) -> Option<Value> {
    let agent_cluster = agent.clusters.first()?.cluster.as_ref()?;
    let has_several_servers = agent_cluster
        .extensions
        .as_ref()
        .is_some_and(|extensions| !extensions.is_empty());

    let server = match api_service {
        Some(address) if has_several_servers => service_url(address),
        _ => agent_cluster.server.clone()?,
    };

    let mut cluster = Map::new();
    cluster.insert("server".into(), json!(server));
    cluster.insert(
        "certificate-authority-data".into(),
        json!(agent_cluster.certificate_authority_data),
    );
    if let Some(name) = &agent_cluster.tls_server_name {
        cluster.insert("tls-server-name".into(), json!(name));
    }

    let (program, arguments) = command.split_first()?;
    let exec = json!({
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": program,
        "args": arguments,
        "interactiveMode": "Never",
    });
    Some(json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "svcnet",
        "clusters": [{"name": "svcnet", "cluster": cluster}],
        "contexts": [{
            "name": "svcnet",
            "context": {"cluster": "svcnet", "user": "node"},
        }],
        "users": [{"name": "node", "user": {"exec": exec}}],
    }))
}

pub(crate) fn service_url(address: IpAddr) -> String {
    match address {
        IpAddr::V4(ip) => format!("https://{ip}"),
        IpAddr::V6(ip) => format!("https://[{ip}]"),
    }
}

/// The cluster's CA in a kubeconfig, as PEM.
pub fn authority(agent: &Kubeconfig) -> Option<Vec<u8>> {
    let cluster = agent.clusters.first()?.cluster.as_ref()?;
    let encoded = cluster.certificate_authority_data.as_ref()?;
    STANDARD.decode(encoded).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_settings_override_those_of_svcnet() {
        let settings = Settings {
            node: "n1".to_string(),
            addresses: vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()],
            cluster_dns: vec![[10, 96, 0, 10].into()],
            cluster_domain: "cluster.local".to_string(),
            runtime: "/run/containerd/containerd.sock".into(),
            cgroup_driver: CgroupDriver::Systemd,
            resolv_conf: "/etc/resolv.conf".into(),
        };
        let files = Files::below(Path::new("/var/lib/svcnet"));
        let own = json!({
            "maxPods": 200,
            "cgroupDriver": "cgroupfs",
            "authentication": {"anonymous": {"enabled": true}},
            "clusterDNS": ["10.9.9.9"],
        });

        let configuration = settings.configuration(&files, &own);

        assert_eq!(configuration["maxPods"], 200);
        assert_eq!(configuration["clusterDNS"], json!(["10.9.9.9"]));
        assert_eq!(configuration["authentication"]["anonymous"]["enabled"], true);
        assert_eq!(configuration["authentication"]["webhook"]["enabled"], true);
        assert_eq!(
            configuration["authentication"]["x509"]["clientCAFile"],
            "/var/lib/svcnet/kubelet/ca.crt"
        );
        assert_eq!(configuration["cgroupDriver"], "systemd");
        assert_eq!(configuration["failSwapOn"], false);
        assert_eq!(configuration["evictionHard"]["imagefs.available"], "5%");

        assert_eq!(
            settings.flags(&files),
            [
                "--config=/var/lib/svcnet/kubelet/config.json",
                "--kubeconfig=/var/lib/svcnet/kubelet/kubeconfig.json",
                "--hostname-override=n1",
                "--node-ip=192.0.2.1,2001:db8::1",
            ]
        );
    }

    /// The cluster in the kubelet's kubeconfig, for an agent with these servers.
    fn kubelet_cluster(servers: &str) -> Value {
        let lines = svcnet_runtime::servers::lines(servers);
        let text =
            format!("clusters:\n- name: svcnet\n  cluster:\n{lines}    certificate-authority-data: YWJj\n");
        let agent = Kubeconfig::from_yaml(&text).unwrap();
        let service = Some([10, 96, 0, 1].into());
        let command = ["/usr/local/bin/svcnet".into(), "credentials".into()];

        let kubeconfig = kubeconfig(&agent, service, &command).unwrap();
        assert_eq!(
            kubeconfig["users"][0]["user"]["exec"]["args"],
            json!(["credentials"])
        );
        kubeconfig["clusters"][0]["cluster"].clone()
    }

    #[test]
    fn with_several_servers_the_kubelet_uses_the_service() {
        let one = kubelet_cluster("https://192.0.2.1:6443");
        assert_eq!(
            one,
            json!({"server": "https://192.0.2.1:6443", "certificate-authority-data": "YWJj"})
        );

        let several = kubelet_cluster("https://192.0.2.1:6443,https://192.0.2.2:6443");
        assert_eq!(several["server"], "https://10.96.0.1");
        assert_eq!(several["tls-server-name"], "kubernetes.default.svc");
    }
}
