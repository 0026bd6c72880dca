//! This host's kubelet: Kubernetes' own program, which runs the containers of pods. svcnet configures it for
//! the agent and the container runtime of the host.
//!
//! | module | what |
//! |---|---|
//! | [`container_runtime`] | queries containerd or CRI-O, and terminates the kubelet's pods |
//! | [`settings`] | the kubelet's configuration, kubeconfig and flags: pure |
//! | [`credentials`] | gives the kubelet the agent's certificate |
//! | [`files`] | the directory with these files, and the user's own settings |
//! | [`requirements`] | checks the host's prerequisites for a kubelet |
//! | [`host_programs`] | finds the programs and the runtime's socket |
//! | [`containerd`] | configures svcnet's own containerd, and reads the settings of another one |
//! | [`cni_cache`] | repairs the runtime's CNI results after a power failure |
//! | `registries` | registries.yaml |
//! | [`images`] | imports the [`sandbox_image`] and the images folder |

pub mod cni_cache;
pub mod container_runtime;
pub mod containerd;
pub mod credentials;
mod cri_config;
pub mod files;
mod findings;
pub mod host_programs;
mod image_name;
pub mod images;
mod kubelet_fields;
mod registries;
pub mod requirements;
pub mod sandbox_image;
mod schema;
mod search;
pub mod settings;
mod subprocess;
mod toml;

pub use files::Files;
pub use settings::Settings;

/// The directory in which kubelets keep the volumes of pods.
pub const ROOT_DIR: &str = "/var/lib/kubelet";
/// The port of kubelets, which `kubectl exec` and `logs` use.
pub(crate) const PORT: u16 = 10250;
