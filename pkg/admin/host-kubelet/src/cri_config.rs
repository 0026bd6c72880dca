//! The configuration that a container runtime reports as JSON in its verbose status. All fields are optional:
//! they vary between runtimes and versions, and Go writes an empty list or map as `null`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

/// The entry `config`: the configuration of containerd's CRI plugin.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CriConfig {
    pub(crate) sandbox_image: Option<String>,
    pub(crate) cni: Option<CniDirectories>,
    containerd: Option<OciRuntimes>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CniDirectories {
    pub(crate) conf_dir: Option<String>,
    pub(crate) bin_dir: Option<String>,
    /// Replaces `bin_dir` since containerd 2.1.
    pub(crate) bin_dirs: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OciRuntimes {
    default_runtime_name: Option<String>,
    runtimes: Option<BTreeMap<String, OciRuntime>>,
}

#[derive(Debug, Deserialize)]
struct OciRuntime {
    options: Option<OciRuntimeOptions>,
}

#[derive(Debug, Deserialize)]
struct OciRuntimeOptions {
    /// containerd reports options as the user wrote them, so an unused runtime may have any type here.
    #[serde(rename = "SystemdCgroup", default)]
    systemd_cgroup: Value,
}

/// The entry `cniconfig`: the state of containerd's CNI library.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct CniConfig {
    #[serde(rename = "PluginDirs")]
    pub(crate) plugin_dirs: Option<Vec<PathBuf>>,
}

impl CriConfig {
    /// Whether the default OCI runtime manages cgroups through systemd.
    pub(crate) fn uses_systemd_cgroups(&self) -> bool {
        self.default_runtime_options()
            .is_some_and(|options| options.systemd_cgroup == Value::Bool(true))
    }

    fn default_runtime_options(&self) -> Option<&OciRuntimeOptions> {
        let containerd = self.containerd.as_ref()?;
        let name = containerd.default_runtime_name.as_deref().unwrap_or("runc");
        containerd.runtimes.as_ref()?.get(name)?.options.as_ref()
    }
}
