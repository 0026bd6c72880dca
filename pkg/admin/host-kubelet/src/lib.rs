//! This host's kubelet: Kubernetes' own program, which runs the containers of pods. svcnet configures it for
//! the agent and the container runtime of the host.
//!
//! | module | what |
//! |---|---|
//! | [`container_runtime`] | what containerd or CRI-O reports about itself; ends the kubelet's pods |
//! | [`settings`] | the kubelet's configuration, kubeconfig and flags: pure |
//! | [`credentials`] | gives the kubelet the agent's certificate |
//! | [`files`] | the directory with these files, and the user's own settings |
//! | [`requirements`] | what a host lacks for a kubelet |
//! | `packages` | the commands that install what is missing: pure |

pub mod container_runtime;
pub mod credentials;
pub mod files;
mod packages;
pub mod requirements;
pub mod settings;

pub use files::Files;
pub use settings::Settings;

/// Where kubelets keep the volumes of pods.
pub const ROOT_DIR: &str = "/var/lib/kubelet";
/// The port of kubelets, which `kubectl exec` and `logs` use.
pub(crate) const PORT: u16 = 10250;
