//! The running kernel: its version, and how to get what it lacks.

use std::fs;
use std::path::Path;

use svcnet_netlink::kernel_option::KernelOption;

use crate::finding::{Finding, Verdict};

/// The oldest version that `test/vm/run --kernel oldest` tests.
const OLDEST: (u32, u32) = (5, 10);
/// Files that systemd, LXD, Incus, Docker and Podman create in a container.
const CONTAINER_MARKERS: [&str; 5] = [
    "/run/systemd/container",
    "/dev/lxd",
    "/dev/incus",
    "/.dockerenv",
    "/run/.containerenv",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Modules {
    Installed,
    /// An upgrade has removed those of the running kernel.
    Removed,
    /// This is a container.
    OnHost,
    Unsupported,
}

#[derive(Debug)]
pub(crate) struct Kernel {
    /// As in `uname -r`.
    release: String,
    is_ubuntu: bool,
    modules: Modules,
}

impl Kernel {
    pub(crate) fn read() -> Self {
        let read = |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
        let release = read("osrelease").trim().to_string();

        let directory = Path::new("/lib/modules");
        let modules = if !Path::new("/proc/modules").exists() {
            Modules::Unsupported
        } else if CONTAINER_MARKERS.iter().any(|path| Path::new(path).exists()) {
            Modules::OnHost
        } else if directory.exists() && !directory.join(&release).exists() {
            Modules::Removed
        } else {
            Modules::Installed
        };

        Self {
            release,
            is_ubuntu: read("version").contains("Ubuntu"),
            modules,
        }
    }

    fn version(&self) -> Option<(u32, u32)> {
        let mut numbers = self.release.split(|c: char| !c.is_ascii_digit());
        Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    }

    /// Vendors backport features, so an old version fails only if `has_backports` returns false.
    pub(crate) fn version_finding(&self, has_backports: impl FnOnce() -> bool) -> Finding {
        const WHAT: &str = "Linux";
        let release = &self.release;
        if self.version() >= Some(OLDEST) {
            return Finding::ok(WHAT, release);
        }

        let (major, minor) = OLDEST;
        let (verdict, state) = if has_backports() {
            (Verdict::Optional, "untested")
        } else {
            (Verdict::Missing, "too old")
        };
        Finding::new(
            WHAT,
            verdict,
            format!("{release} is {state}; upgrade to {major}.{minor} or later"),
        )
    }

    /// Names the options, and says how to get them on this host.
    pub(crate) fn explain_missing(&self, options: &[KernelOption]) -> String {
        let names: Vec<String> = options.iter().map(ToString::to_string).collect();
        format!(
            "the kernel lacks {}; remedy: {}",
            names.join(", "),
            self.remedy(options)
        )
    }

    fn remedy(&self, options: &[KernelOption]) -> String {
        const OTHER_KERNEL: &str = "boot a kernel that is built with this configuration";

        let release = &self.release;
        if release.contains("microsoft") {
            return format!("run `wsl --update` in Windows, or {OTHER_KERNEL} (`kernel` in .wslconfig)");
        }
        let Some(modules) = options
            .iter()
            .map(|option| option.module)
            .collect::<Option<Vec<_>>>()
        else {
            return OTHER_KERNEL.to_string();
        };

        let load = format!("run `modprobe -a {}`", modules.join(" "));
        let install = match self.install_command() {
            Some(command) => format!("run `{command}`"),
            None => format!("install the kernel's extra modules, or {OTHER_KERNEL}"),
        };
        match self.modules {
            Modules::Installed => format!("{load}; if that fails, {install}"),
            Modules::OnHost => format!("on the container's host, {load}; if that fails, {install}"),
            Modules::Removed => {
                format!("reboot into an installed kernel: /lib/modules/{release} does not exist")
            }
            Modules::Unsupported => OTHER_KERNEL.to_string(),
        }
    }

    /// The command that installs the modules which the vendor packages separately.
    fn install_command(&self) -> Option<String> {
        let release = &self.release;
        if self.is_ubuntu && release.ends_with("-raspi") {
            // The second package keeps them installed when the kernel is upgraded.
            Some(format!(
                "apt-get install linux-modules-extra-{release} linux-modules-extra-raspi"
            ))
        } else if self.is_ubuntu {
            Some(format!("apt-get install linux-modules-extra-{release}"))
        } else if release.contains(".el") || release.contains(".fc") {
            Some(format!("dnf install kernel-modules-extra-{release}"))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kernel(release: &str, is_ubuntu: bool, modules: Modules) -> Kernel {
        Kernel {
            release: release.to_string(),
            is_ubuntu,
            modules,
        }
    }

    #[test]
    fn only_an_old_kernel_without_backports_fails() {
        for (release, has_backports, expected) in [
            ("5.10.0-32-amd64", false, Verdict::Fine),
            ("5.14.0-427.el9.x86_64", false, Verdict::Fine),
            ("6.0-rc1", false, Verdict::Fine),
            ("5.4.0-204-generic", false, Verdict::Missing),
            ("4.18.0-553.el8.x86_64", true, Verdict::Optional),
        ] {
            let finding = kernel(release, false, Modules::Installed).version_finding(|| has_backports);
            assert_eq!(finding.verdict, expected, "{release}");
        }
    }

    #[test]
    fn the_remedy_fits_the_host() {
        use Modules::{Installed, OnHost, Removed, Unsupported};

        for (release, is_ubuntu, modules, expected) in [
            ("5.15.0-1061-raspi", true, Installed, "linux-modules-extra-raspi`"),
            (
                "5.15.0-1-aws",
                true,
                Installed,
                "linux-modules-extra-5.15.0-1-aws`",
            ),
            ("5.14.0-427.el9.x86_64", false, Installed, "kernel-modules-extra"),
            (
                "5.15.167.4-microsoft-standard-WSL2",
                false,
                OnHost,
                "wsl --update",
            ),
            ("6.8.12-4-pve", false, OnHost, "host, run `modprobe -a vxlan`"),
            ("6.12.1-arch1-1", false, Removed, "remedy: reboot"),
            ("6.1.0", false, Unsupported, "remedy: boot a kernel"),
        ] {
            let text = kernel(release, is_ubuntu, modules)
                .explain_missing(&[KernelOption::with_module("VXLAN", "vxlan")]);
            assert!(text.contains("CONFIG_VXLAN") && text.contains(expected), "{text}");
        }

        let text = kernel("6.1.0", true, Installed).explain_missing(&[KernelOption::new("NF_TABLES_BRIDGE")]);
        assert!(text.contains("remedy: boot a kernel"), "{text}");
    }
}
