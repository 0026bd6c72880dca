//! The container's /etc: the host's files that programs need, without its secrets.

use std::fs;
use std::io;
use std::path::Path;

use svcnet_netlink::mounts::DetachedMount;

use crate::container::ContainerSpec;

/// Files that are copied, so that the container may change them.
const COPIED_FILES: [&str; 18] = [
    "bash.bashrc",
    "debian_version",
    "gai.conf",
    "host.conf",
    "inputrc",
    "ld.so.cache",
    "ld.so.conf",
    "locale.alias",
    "localtime",
    "login.defs",
    "mime.types",
    "os-release",
    "profile",
    "protocols",
    "services",
    "shells",
    "ssl/openssl.cnf",
    "timezone",
];
/// Directories that are mounted read-only. None contains keys.
const MOUNTED_PATHS: [&str; 9] = [
    "alternatives",
    "ca-certificates/extracted",
    "crypto-policies",
    "perl",
    "pki/ca-trust/extracted",
    "pki/tls/certs",
    "ssl/certs",
    "terminfo",
    "vim",
];
/// Prefixes of further directories, where language runtimes keep settings that their programs need.
const LANGUAGES: [&str; 2] = ["java-", "python3"];
/// The first UID of regular users. `nobody` is above their range.
const FIRST_REGULAR_UID: u32 = 1000;
const NOBODY: u32 = 65534;
const LOCAL_HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n";
/// Replaces the host's nsswitch.conf, which may refer to services that only run there.
const NAME_SERVICES: &str =
    "passwd: files\ngroup: files\nhosts: files dns\nnetworks: files\nprotocols: files\nservices: files\n";

/// Writes /etc to a directory. Files of the image that are already there are kept.
pub(super) fn write(to: &Path, spec: &ContainerSpec) -> io::Result<()> {
    let host = Path::new("/etc");
    for name in COPIED_FILES {
        if let Ok(content) = fs::read(host.join(name)) {
            add(to, name, &content)?;
        }
    }

    for name in ["passwd", "group"] {
        let accounts = fs::read_to_string(host.join(name)).unwrap_or_default();
        add(to, name, system_accounts(&accounts).as_bytes())?;
    }

    // Use the namespace's file as `ip netns exec` does, or the host's for a pod with `hostNetwork`.
    let resolv_conf = match &spec.netns {
        Some(netns) => host.join("netns").join(netns).join("resolv.conf"),
        None => host.join("resolv.conf"),
    };
    add(to, "resolv.conf", &fs::read(resolv_conf).unwrap_or_default())?;
    add(to, "hostname", format!("{}\n", spec.hostname).as_bytes())?;
    add(to, "hosts", LOCAL_HOSTS.as_bytes())?;
    add(to, "nsswitch.conf", NAME_SERVICES.as_bytes())?;

    let languages = fs::read_dir(host)?
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| LANGUAGES.iter().any(|language| name.starts_with(language)));
    for name in MOUNTED_PATHS.into_iter().map(str::to_string).chain(languages) {
        let from = host.join(&name);
        let target = to.join(&name);
        if from.is_dir() && !target.exists() {
            fs::create_dir_all(&target)?;
            let mount = DetachedMount::of(&from, true)?;
            let mount_point = super::root::open(&target)?;
            mount.attach(mount_point)?;
        }
    }

    Ok(())
}

fn add(to: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let path = to.join(name);
    if path.exists() {
        return Ok(());
    }

    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::write(path, content)
}

/// The lines of /etc/passwd or /etc/group without regular users, which images do not have.
fn system_accounts(text: &str) -> String {
    text.lines()
        .filter(|line| is_system_account(line))
        .map(|line| format!("{line}\n"))
        .collect()
}

fn is_system_account(line: &str) -> bool {
    line.split(':')
        .nth(2)
        .and_then(|id| id.parse::<u32>().ok())
        .is_some_and(|id| id < FIRST_REGULAR_UID || id == NOBODY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_of_the_host_have_no_account() {
        let text = "root:x:0:0:root:/root:/bin/bash\n\
                    ann:x:1000:1000::/home/ann:/bin/sh\n\
                    nobody:x:65534:65534:::\n\
                    +::::::\n";

        assert_eq!(
            system_accounts(text),
            "root:x:0:0:root:/root:/bin/bash\nnobody:x:65534:65534:::\n"
        );
    }
}
