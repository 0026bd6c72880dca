//! Runs the pods of lab nodes: sandboxed processes in place of containers, and stand-ins in place of images.
//!
//! It combines a kubelet and a container runtime, and serves the kubelet API on port 10250, so that `kubectl
//! exec`, `logs` and `port-forward` work.
//!
//! | module | content |
//! |---|---|
//! | [`cni`] | a network namespace for each pod, and the CNI plugin |
//! | [`container`] | the interfaces of containers: spec, processes and streams |
//! | [`sandbox`] | containers as processes with files, processes and limits of their own |
//! | [`images`] | stand-ins for images, those that users add, and real ones |
//! | [`pod`] | the pod lifecycle: init containers, probes, restarts, volumes, status |
//! | [`pod_netns`] | names of the pods' network namespaces |
//! | [`server`] | the kubelet API |

pub mod cni;
mod compat;
mod confined_path;
pub mod container;
pub mod images;
pub mod pod;
pub mod pod_netns;
pub mod sandbox;
pub mod server;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use svcnet_runtime::Context;

use self::pod::PodTasks;
use self::sandbox::SandboxRuntime;

#[derive(Debug, Clone)]
pub struct Config {
    pub pods: pod::Config,
    /// The kubeconfig of this node. Its certificate also serves the kubelet port.
    pub kubeconfig: PathBuf,
    /// The arguments that run this program as a container supervisor.
    pub supervisor: Vec<OsString>,
}

/// The kubelet role of a lab's node.
pub struct Kubelet {
    pods: PodTasks,
    context: Context,
    kubeconfig: PathBuf,
}

impl Kubelet {
    /// Subscribes to the pods of this node.
    pub fn new(config: Config, context: &Context) -> Self {
        let runtime = SandboxRuntime::new(context.run_dir.join(sandbox::DIRECTORY), config.supervisor);
        Self {
            pods: PodTasks::new(config.pods, context, Arc::new(runtime)),
            context: context.clone(),
            kubeconfig: config.kubeconfig,
        }
    }

    /// Runs until shutdown. Containers keep running, and the next agent adopts them.
    pub async fn run(self) -> anyhow::Result<()> {
        let access = self.pods.access();
        let serving = server::serve(&self.context, &self.kubeconfig, access);
        tokio::try_join!(self.pods.run(), serving)?;
        Ok(())
    }
}
