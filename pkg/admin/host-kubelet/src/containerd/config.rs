//! The configuration file of svcnet's containerd: version 2 of the format for containerd 1, and version 3 for
//! containerd 2 (`docs/cri/config.md` in its source).

use super::version::Version;
use super::{HOSTS_DIR, SOCKET, STATE_DIR};
use crate::container_runtime::CgroupDriver;
use crate::registries::Registries;
use crate::toml::{Document, Quoted};

/// The CRI plugin. containerd 2 moved most of its settings to the other two.
const CRI: &str = "io.containerd.grpc.v1.cri";
const CRI_IMAGES: &str = "io.containerd.cri.v1.images";
const CRI_RUNTIME: &str = "io.containerd.cri.v1.runtime";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Snapshotter {
    Overlay,
    /// Copies each layer in full, and works on any file system.
    Native,
}

impl Snapshotter {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Overlay => "overlayfs",
            Self::Native => "native",
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Config<'a> {
    pub(super) version: Version,
    pub(super) root: &'a str,
    pub(super) cni_conf_dir: &'a str,
    pub(super) cni_bin_dir: &'a str,
    pub(super) sandbox_image: &'a str,
    pub(super) registries: &'a Registries,
    pub(super) snapshotter: Snapshotter,
    pub(super) cgroup_driver: CgroupDriver,
    pub(super) may_lower_oom_score: bool,
    pub(super) can_load_apparmor_profiles: bool,
}

impl Config<'_> {
    pub(super) fn render(&self) -> String {
        let has_split_plugins = self.version >= Version::new(2, 0);
        let mut file = Document::default();
        file.literal("version", if has_split_plugins { 3 } else { 2 });
        file.text("root", self.root);
        file.text("state", STATE_DIR);
        // Otherwise containerd keeps running if the plugin fails.
        file.literal("required_plugins", format_args!("[{}]", Quoted(CRI)));

        file.table(&["grpc"]);
        file.text("address", SOCKET);
        self.avoid_shared_paths(&mut file);

        if has_split_plugins {
            // Otherwise a power failure soon after a pull leaves an image with empty files, which is never
            // repaired.
            file.table(&["plugins", "io.containerd.service.v1.diff-service"]);
            file.literal("sync_fs", true);

            file.table(&["plugins", CRI_IMAGES]);
            file.text("snapshotter", self.snapshotter.name());
            if self.version >= Version::new(2, 1) {
                // The alternative, the transfer service, ignores the credentials in this file.
                file.literal("use_local_image_pull", true);
            }
            file.table(&["plugins", CRI_IMAGES, "pinned_images"]);
            file.text("sandbox", self.sandbox_image);
            self.write_registries(&mut file, CRI_IMAGES);

            file.table(&["plugins", CRI_RUNTIME]);
            self.write_runtime(&mut file, CRI_RUNTIME);
        } else {
            file.table(&["plugins", CRI]);
            file.text("sandbox_image", self.sandbox_image);
            self.write_runtime(&mut file, CRI);

            file.table(&["plugins", CRI, "containerd"]);
            file.text("snapshotter", self.snapshotter.name());
            self.write_registries(&mut file, CRI);
        }
        file.finish()
    }

    /// Relocates or disables the plugins that would create /opt/containerd, or share a path with another
    /// containerd.
    fn avoid_shared_paths(&self, file: &mut Document) {
        file.table(&["plugins", "io.containerd.internal.v1.opt"]);
        file.text("path", &format!("{}/opt", self.root));
        if self.version >= Version::new(1, 7) {
            file.table(&["plugins", "io.containerd.nri.v1.nri"]);
            file.literal("disable", true);
        }
        if self.version >= Version::new(2, 3) {
            file.table(&["plugins", "io.containerd.shim.v1.manager"]);
            file.text("socket_dir", &format!("{STATE_DIR}/s"));
        }
    }

    /// Writes the runtime settings. The plugin's table must be the current one.
    fn write_runtime(&self, file: &mut Document, plugin: &str) {
        file.literal("restrict_oom_score_adj", !self.may_lower_oom_score);
        file.literal("disable_apparmor", !self.can_load_apparmor_profiles);
        file.literal("netns_mounts_under_state_dir", true);
        // The defaults of containerd 2 and k3s.
        file.literal("enable_unprivileged_ports", true);
        file.literal("enable_unprivileged_icmp", true);

        file.table(&["plugins", plugin, "cni"]);
        file.text("conf_dir", self.cni_conf_dir);
        if self.version >= Version::new(2, 1) {
            file.literal("bin_dirs", format_args!("[{}]", Quoted(self.cni_bin_dir)));
        } else {
            file.text("bin_dir", self.cni_bin_dir);
        }

        file.table(&["plugins", plugin, "containerd", "runtimes", "runc"]);
        file.text("runtime_type", "io.containerd.runc.v2");
        file.table(&["plugins", plugin, "containerd", "runtimes", "runc", "options"]);
        file.text("Root", &format!("{STATE_DIR}/runc"));
        file.literal("SystemdCgroup", self.cgroup_driver == CgroupDriver::Systemd);
    }

    fn write_registries(&self, file: &mut Document, plugin: &str) {
        file.table(&["plugins", plugin, "registry"]);
        file.text("config_path", HOSTS_DIR);

        // hosts.toml has no keys for credentials. This table is deprecated: check that a new version of
        // containerd still reads it (`test/hosts/run runtime`).
        for (host, auth) in self.registries.credentials() {
            file.table(&["plugins", plugin, "registry", "configs", host, "auth"]);
            let fields = [
                ("username", &auth.username),
                ("password", &auth.password),
                ("auth", &auth.auth),
                ("identitytoken", &auth.identity_token),
            ];
            for (key, value) in fields {
                if let Some(value) = value {
                    file.text(key, value);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(version: Version) -> String {
        let registries = "configs: {docker.io: {auth: {username: anna, password: 'a\"b'}}}";
        let config = Config {
            version,
            root: "/srv/my \"data\"/containerd/root",
            cni_conf_dir: "/etc/cni/net.d",
            cni_bin_dir: "/opt/cni/bin",
            sandbox_image: crate::sandbox_image::NAME,
            registries: &Registries::parse(registries).unwrap(),
            snapshotter: Snapshotter::Native,
            cgroup_driver: CgroupDriver::Systemd,
            may_lower_oom_score: false,
            can_load_apparmor_profiles: true,
        };
        config.render()
    }

    #[test]
    fn each_major_version_gets_its_own_format() {
        assert_eq!(render(Version::new(1, 6)), include_str!("golden/1.6.toml"));
        assert_eq!(render(Version::new(2, 3)), include_str!("golden/2.3.toml"));
    }
}
