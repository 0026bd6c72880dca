//! Runs the pods of lab nodes: sandboxed processes in place of containers, and stand-ins in place of images.
//!
//! It does for them what a kubelet and a container runtime do, and answers the same requests on port 10250, so that `kubectl exec`,
//! `logs` and `port-forward` work.
//!
//! | module | what |
//! |---|---|
//! | [`cni`] | a network namespace for each pod, and the CNI plugin |
//! | [`container`] | what a container is: its description, its processes and their streams |
//! | [`sandbox`] | containers as processes with files, processes and limits of their own |
//! | [`images`] | stand-ins for images, those that users add, and real ones |
//! | [`pod`] | the life of a pod: init containers, probes, restarts, volumes, status |
//! | [`pod_netns`] | names of the pods' network namespaces |
//! | [`server`] | the kubelet's port |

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
    /// The kubeconfig of this node, whose certificate the port shows.
    pub kubeconfig: PathBuf,
    /// The arguments with which this program supervises a container.
    pub supervisor: Vec<OsString>,
}

/// The role.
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

    /// Runs until shutdown. Containers go on after that, and the next start finds them.
    pub async fn run(self) -> anyhow::Result<()> {
        let access = self.pods.access();
        let serving = server::serve(&self.context, &self.kubeconfig, access);
        tokio::try_join!(self.pods.run(), serving)?;
        Ok(())
    }
}
