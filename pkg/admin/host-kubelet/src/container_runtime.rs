//! Queries a container runtime, and terminates the pods of this host's kubelet (`runtime.v1` of
//! `k8s.io/cri-api`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use prost::Message;
use serde::de::DeserializeOwned;
use svcnet_cni::cri::{Error, Runtime};
use tokio::task::JoinSet;

use crate::cri_config::{CniConfig, CriConfig};

/// The gRPC status of a call that the runtime does not implement.
const UNIMPLEMENTED: u32 = 12;
const SANDBOX_READY: i32 = 0;
/// The label of a sandbox that a kubelet has created.
const POD_UID: &str = "io.kubernetes.pod.uid";
/// The annotation of a container with its pod's `terminationGracePeriodSeconds`.
const GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";
/// The maximum grace period, which is shorter than the client's timeout.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(45);

#[derive(Clone, PartialEq, Message)]
struct Empty {}

#[derive(Clone, PartialEq, Message)]
struct VersionResponse {
    #[prost(string, tag = "2")]
    runtime_name: String,
    #[prost(string, tag = "3")]
    runtime_version: String,
}

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {
    #[prost(bool, tag = "1")]
    verbose: bool,
}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(btree_map = "string, string", tag = "2")]
    info: BTreeMap<String, String>,
}

impl StatusResponse {
    fn cri_config(&self) -> CriConfig {
        self.parse_entry("config")
    }

    fn cni_config(&self) -> CniConfig {
        self.parse_entry("cniconfig")
    }

    /// Parses an entry of `info`. Returns the default if it is missing or invalid.
    fn parse_entry<T: DeserializeOwned + Default>(&self, key: &str) -> T {
        self.info
            .get(key)
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }
}

#[derive(Clone, PartialEq, Message)]
struct RuntimeConfigResponse {
    #[prost(message, optional, tag = "1")]
    linux: Option<LinuxRuntimeConfiguration>,
}

#[derive(Clone, PartialEq, Message)]
struct LinuxRuntimeConfiguration {
    /// 0 is systemd, 1 is cgroupfs.
    #[prost(int32, tag = "1")]
    cgroup_driver: i32,
}

#[derive(Clone, PartialEq, Message)]
struct ListPodSandboxResponse {
    #[prost(message, repeated, tag = "1")]
    items: Vec<PodSandbox>,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandbox {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(message, optional, tag = "2")]
    metadata: Option<PodSandboxMetadata>,
    #[prost(int32, tag = "3")]
    state: i32,
    #[prost(btree_map = "string, string", tag = "5")]
    labels: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxMetadata {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
}

#[derive(Clone, PartialEq, Message)]
struct PodSandboxRequest {
    #[prost(string, tag = "1")]
    pod_sandbox_id: String,
}

#[derive(Clone, PartialEq, Message)]
struct ListContainersRequest {
    #[prost(message, optional, tag = "1")]
    filter: Option<ContainerFilter>,
}

#[derive(Clone, PartialEq, Message)]
struct ContainerFilter {
    #[prost(string, tag = "3")]
    pod_sandbox_id: String,
}

#[derive(Clone, PartialEq, Message)]
struct ListContainersResponse {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<Container>,
}

#[derive(Clone, PartialEq, Message)]
struct Container {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(btree_map = "string, string", tag = "9")]
    annotations: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct StopContainerRequest {
    #[prost(string, tag = "1")]
    container_id: String,
    /// The grace period, in seconds.
    #[prost(int64, tag = "2")]
    timeout: i64,
}

/// The cgroup driver. The kubelet and the runtime must use the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CgroupDriver {
    Systemd,
    Cgroupfs,
}

impl CgroupDriver {
    pub fn name(self) -> &'static str {
        match self {
            Self::Systemd => "systemd",
            Self::Cgroupfs => "cgroupfs",
        }
    }
}

/// The properties that a container runtime reports about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeInfo {
    /// The runtime's name, such as `containerd`.
    pub name: String,
    pub version: String,
    pub cgroup_driver: CgroupDriver,
    /// The runtime's CNI plugin directories; empty if it does not report them.
    pub cni_bin_dirs: Vec<PathBuf>,
}

impl RuntimeInfo {
    pub(crate) fn is_containerd(&self) -> bool {
        self.name == "containerd"
    }
}

impl fmt::Display for RuntimeInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.version)
    }
}

/// Whether the runtime responds but does not implement CRI, like containerd without its CRI plugin.
pub fn lacks_cri(error: &Error) -> bool {
    matches!(error, Error::Refused { status, .. } if *status == UNIMPLEMENTED)
}

pub async fn about(runtime: &Runtime) -> Result<RuntimeInfo, Error> {
    let version: VersionResponse = runtime.call("RuntimeService/Version", &Empty {}).await?;
    let status = status(runtime).await?;

    // containerd supports this call since 2.0. For older versions, read the configuration.
    let runtime_config: Result<RuntimeConfigResponse, Error> =
        runtime.call("RuntimeService/RuntimeConfig", &Empty {}).await;
    let cgroup_driver = match runtime_config {
        Ok(RuntimeConfigResponse { linux: Some(linux) }) if linux.cgroup_driver == 0 => CgroupDriver::Systemd,
        Ok(_) => CgroupDriver::Cgroupfs,
        Err(error) if lacks_cri(&error) => cgroup_driver_of(&status.cri_config()),
        Err(error) => return Err(error),
    };

    Ok(RuntimeInfo {
        name: version.runtime_name,
        version: version.runtime_version,
        cgroup_driver,
        cni_bin_dirs: status.cni_config().plugin_dirs.unwrap_or_default(),
    })
}

/// The configuration of containerd's CRI plugin; empty for other runtimes.
pub(crate) async fn configuration(runtime: &Runtime) -> Result<CriConfig, Error> {
    Ok(status(runtime).await?.cri_config())
}

async fn status(runtime: &Runtime) -> Result<StatusResponse, Error> {
    runtime
        .call("RuntimeService/Status", &StatusRequest { verbose: true })
        .await
}

/// Reads the cgroup driver from the configuration of containerd's CRI plugin.
fn cgroup_driver_of(config: &CriConfig) -> CgroupDriver {
    if config.uses_systemd_cgroups() {
        CgroupDriver::Systemd
    } else {
        CgroupDriver::Cgroupfs
    }
}

/// A pod that a kubelet runs on this host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    /// The ID of the pod's sandbox.
    pub id: String,
}

impl fmt::Display for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Lists the pods that a kubelet created, running or terminated.
pub async fn pods(runtime: &Runtime) -> Result<Vec<Pod>, Error> {
    let response: ListPodSandboxResponse = runtime.call("RuntimeService/ListPodSandbox", &Empty {}).await?;
    let mut pods: Vec<Pod> = response
        .items
        .into_iter()
        .filter(|pod| pod.labels.contains_key(POD_UID))
        .map(|pod| {
            let metadata = pod.metadata.unwrap_or_default();
            Pod {
                namespace: metadata.namespace,
                name: metadata.name,
                id: pod.id,
            }
        })
        .collect();

    pods.sort();
    Ok(pods)
}

pub(crate) async fn running_pod_uids(runtime: &Runtime) -> Result<BTreeSet<String>, Error> {
    let response: ListPodSandboxResponse = runtime.call("RuntimeService/ListPodSandbox", &Empty {}).await?;
    let ready = response
        .items
        .into_iter()
        .filter(|pod| pod.state == SANDBOX_READY);
    Ok(ready.filter_map(|mut pod| pod.labels.remove(POD_UID)).collect())
}

/// Stops the containers of these pods concurrently and with their grace periods, as the kubelet does. Then
/// removes the pods.
pub async fn end(runtime: &Runtime, pods: &[Pod]) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    for pod in pods {
        let runtime = runtime.clone();
        let pod = pod.clone();
        tasks.spawn(async move {
            terminate_pod(&runtime, &pod)
                .await
                .with_context(|| format!("stop pod {pod}"))
        });
    }

    // Wait for all of them, even after a failure.
    tasks.join_all().await.into_iter().collect()
}

async fn terminate_pod(runtime: &Runtime, pod: &Pod) -> Result<(), Error> {
    let filter = ContainerFilter {
        pod_sandbox_id: pod.id.clone(),
    };
    let request = ListContainersRequest { filter: Some(filter) };
    let response: ListContainersResponse = runtime.call("RuntimeService/ListContainers", &request).await?;

    let mut tasks = JoinSet::new();
    for container in response.containers {
        let runtime = runtime.clone();
        tasks.spawn(async move {
            let request = StopContainerRequest {
                timeout: grace_period(&container),
                container_id: container.id,
            };
            runtime
                .call::<Empty>("RuntimeService/StopContainer", &request)
                .await
        });
    }
    for result in tasks.join_all().await {
        result?;
    }

    let request = PodSandboxRequest {
        pod_sandbox_id: pod.id.clone(),
    };
    for method in ["RuntimeService/StopPodSandbox", "RuntimeService/RemovePodSandbox"] {
        runtime.call::<Empty>(method, &request).await?;
    }
    Ok(())
}

fn grace_period(container: &Container) -> i64 {
    let max = GRACE_PERIOD_MAX.as_secs().cast_signed();
    container
        .annotations
        .get(GRACE_PERIOD)
        .and_then(|text| text.parse().ok())
        .unwrap_or(max)
        .clamp(0, max)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config(systemd: bool) -> CriConfig {
        let config = json!({
            "containerd": {
                "defaultRuntimeName": "crun",
                "runtimes": {
                    "crun": {"options": {"SystemdCgroup": systemd}},
                    "runc": {"options": {"SystemdCgroup": !systemd}},
                    "without-options": {"options": null},
                    "misconfigured": {"options": {"SystemdCgroup": "yes"}},
                },
            },
        });
        serde_json::from_value(config).unwrap()
    }

    #[test]
    fn containerd_1_tells_its_cgroup_driver_in_its_configuration() {
        assert_eq!(cgroup_driver_of(&config(true)), CgroupDriver::Systemd);
        assert_eq!(cgroup_driver_of(&config(false)), CgroupDriver::Cgroupfs);
        assert_eq!(cgroup_driver_of(&CriConfig::default()), CgroupDriver::Cgroupfs);
    }

    #[test]
    fn containers_get_their_grace_period_up_to_a_limit() {
        for (annotation, expected) in [("1", 1), ("3600", 45), ("-1", 0), ("", 45)] {
            let container = Container {
                id: String::new(),
                annotations: [(GRACE_PERIOD.to_string(), annotation.to_string())].into(),
            };
            assert_eq!(grace_period(&container), expected, "{annotation:?}");
        }
    }
}
