//! The inputs that a program reads only at its start. Its launcher and the supervisor compute them with the
//! same function from the same sources, so a restart always removes a difference.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use svcnet_runtime::{kubeconfig, node_of, servers};

use crate::registries::Registries;
use crate::{Files, settings};

/// A digest of each input, by the name that the log shows.
pub(crate) type Inputs = BTreeMap<String, String>;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Sources {
    Kubelet(ApiAccess),
    Containerd,
}

/// How the kubelet reaches the API.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiAccess {
    agent_kubeconfig: PathBuf,
    service: Option<IpAddr>,
    has_proxy: bool,
    credentials_command: Vec<PathBuf>,
}

impl Sources {
    /// Reads the inputs besides the settings file, whose selected content is `settings`.
    pub(crate) fn read(
        &self,
        data_dir: &Path,
        settings: &str,
        addresses: &[IpAddr],
    ) -> anyhow::Result<Inputs> {
        let values = match self {
            Self::Kubelet(api) => vec![
                ("node address", json!(addresses)),
                ("node name", json!(node_of(&api.agent_kubeconfig))),
                ("server", api.kubeconfig(&Files::below(data_dir))?),
                // The kubelet reads the file's content for each new pod.
                ("resolver file", json!(settings::host_resolv_conf())),
            ],
            Self::Containerd => {
                let registries = Registries::parse(settings).unwrap_or_default();
                vec![("registry certificates", json!(registries.usable_files()))]
            }
        };

        let digest = |value: Value| hex::encode(Sha256::digest(value.to_string()));
        Ok(values
            .into_iter()
            .map(|(name, value)| (name.to_string(), digest(value)))
            .collect())
    }
}

impl ApiAccess {
    /// `service` is the address of the Service `kubernetes`, and `has_proxy` whether the agent implements it.
    pub fn new(agent_kubeconfig: &Path, service: Option<IpAddr>, has_proxy: bool) -> std::io::Result<Self> {
        let agent_kubeconfig = std::path::absolute(agent_kubeconfig)?;
        Ok(Self {
            credentials_command: vec![
                std::env::current_exe()?,
                "kubelet-credentials".into(),
                agent_kubeconfig.clone(),
            ],
            agent_kubeconfig,
            service,
            has_proxy,
        })
    }

    /// Builds the kubelet's kubeconfig.
    pub fn kubeconfig(&self, files: &Files) -> anyhow::Result<Value> {
        let path = &self.agent_kubeconfig;
        let agent = kubeconfig::read(path).with_context(|| path.display().to_string())?;
        let mut kubeconfig = settings::kubeconfig(&agent, self.service, &self.credentials_command)
            .context("the agent's kubeconfig contains no server")?;

        if self.has_proxy
            && let Some(service) = self.service
        {
            let discovered: Vec<String> = servers::discovered(path)
                .iter()
                .map(ToString::to_string)
                .collect();
            let previous = fs::read(files.kubeconfig()).unwrap_or_default();
            let previous = serde_json::from_slice(&previous).unwrap_or_default();
            use_all_servers(&mut kubeconfig, &previous, &discovered, service);
        }
        Ok(kubeconfig)
    }
}

/// Replaces the URL of one of several servers with the Service. Any other URL may be a load balancer or the
/// API address, which fails over sooner. A server that fails or moves leaves the `discovered` list, so the
/// kubeconfig remembers which URL it has replaced.
fn use_all_servers(kubeconfig: &mut Value, previous: &Value, discovered: &[String], service: IpAddr) {
    let cluster = &mut kubeconfig["clusters"][0]["cluster"];
    let url = cluster["server"]
        .as_str()
        .unwrap_or_default()
        .trim_end_matches('/');
    let replaced = json!([{"name": "svcnet.io/replaced", "extension": {"server": url}}]);

    if discovered
        .iter()
        .any(|server| server.trim_end_matches('/') == url)
        || previous["clusters"][0]["cluster"]["extensions"] == replaced
    {
        cluster["server"] = settings::service_url(service).into();
        cluster["tls-server-name"] = "kubernetes.default.svc".into();
        cluster["extensions"] = replaced;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kubeconfig(server: &str, previous: &Value, discovered: &str) -> Value {
        let mut kubeconfig = json!({"clusters": [{"cluster": {"server": server}}]});
        let discovered: Vec<String> = discovered.lines().map(|url| format!("{url}/")).collect();
        use_all_servers(&mut kubeconfig, previous, &discovered, [10, 96, 0, 1].into());
        kubeconfig
    }

    #[test]
    fn a_kubelet_does_not_depend_on_the_server_that_its_node_joined() {
        const SERVER: &str = "/clusters/0/cluster/server";
        assert_eq!(kubeconfig("a", &Value::Null, "").pointer(SERVER).unwrap(), "a");

        let shared = kubeconfig("a", &Value::Null, "a\nb\nc\n");
        assert_eq!(shared.pointer(SERVER).unwrap(), "https://10.96.0.1");
        assert_eq!(kubeconfig("a", &shared, "b\nc\n"), shared);
        assert_eq!(
            kubeconfig("virtual", &shared, "b\nc\n").pointer(SERVER).unwrap(),
            "virtual"
        );
    }
}
