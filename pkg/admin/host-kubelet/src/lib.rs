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
//! | `kubelet_fields`, `kubelet_values`, `kubelet_check` | check kubelet.yaml: types, values, and the host |
//! | `disruption` | finds the edits of kubelet.yaml that would stop pods |
//! | [`node_check`], `supply` | report such edits and full disks; measure disks and memory |
//! | [`confinement`] | substitutes what an LXC container denies the kubelet |
//! | [`launch`], `fallback`, `inputs`, `program` | select and record what a program starts with |
//! | [`supervisor`] | restarts a program that is outdated or hangs, and judges new settings |
//! | [`inspect`] | health, ignored settings and eviction thresholds, for `svcnet status` |
//! | [`host_programs`] | finds the programs and the runtime's socket |
//! | [`containerd`] | configures svcnet's own containerd, and reads the settings of another one |
//! | [`cni_cache`] | repairs the runtime's CNI results after a power failure |
//! | [`proxy`] | passes the HTTP proxy to containerd, and exempts the cluster |
//! | `registries` | registries.yaml |
//! | [`images`] | imports the [`sandbox_image`] and the images folder |

mod cgroups;
pub mod cni_cache;
pub mod confinement;
pub mod container_runtime;
pub mod containerd;
pub mod credentials;
mod cri_config;
mod disruption;
mod eviction;
mod fallback;
pub mod files;
mod findings;
pub mod host_programs;
mod image_name;
pub mod images;
mod inputs;
pub mod inspect;
mod kubelet_check;
mod kubelet_fields;
mod kubelet_values;
pub mod launch;
pub mod node_check;
mod probe;
mod process;
mod program;
pub mod proxy;
mod registries;
pub mod requirements;
pub mod sandbox_image;
mod schema;
mod search;
pub mod settings;
mod subprocess;
pub mod supervisor;
mod supply;
mod toml;

pub use files::Files;
pub use settings::Settings;

/// The directory in which kubelets keep the volumes of pods.
pub const ROOT_DIR: &str = "/var/lib/kubelet";
/// The socket of svcnet's own containerd.
const CONTAINERD_SOCKET: &str = "/run/svcnet-containerd/containerd.sock";
/// The port of kubelets, which `kubectl exec` and `logs` use.
pub(crate) const PORT: u16 = 10250;
