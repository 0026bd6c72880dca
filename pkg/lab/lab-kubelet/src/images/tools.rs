//! Debugging tools for containers. If this machine lacks one, a script explains what to install.

use std::path::{Path, PathBuf};

use crate::container::ImageFile;

/// Programs and their Debian packages.
const TOOLS: &[(&str, &str)] = &[
    ("curl", "curl"),
    ("dig", "bind9-dnsutils"),
    ("ip", "iproute2"),
    ("nc", "netcat-openbsd"),
    ("nslookup", "bind9-dnsutils"),
    ("ping", "iputils-ping"),
    ("ps", "procps"),
    ("vi", "vim-tiny"),
    ("wget", "wget"),
];
/// The tools for which busybox has no applet.
const WITHOUT_BUSYBOX: [&str; 2] = ["curl", "dig"];

/// The placeholder scripts for the tools that are not on this PATH.
pub(super) fn replacements(path: &str) -> Vec<ImageFile> {
    let busybox = find_program(path, "busybox");

    let mut scripts = Vec::new();
    for (name, package) in TOOLS {
        if find_program(path, name).is_some() {
            continue;
        }

        let script = match &busybox {
            Some(busybox) if !WITHOUT_BUSYBOX.contains(name) => {
                format!("#!/bin/sh\nexec {} {name} \"$@\"\n", busybox.display())
            }
            _ => format!(
                "#!/bin/sh\necho '{name}: containers of a lab run the programs of this machine, which has no \
                 {name}: install the package {package} there' >&2\nexit 127\n"
            ),
        };
        scripts.push(ImageFile {
            path: Path::new("/usr/bin").join(name),
            content: script.into_bytes(),
            executable: true,
        });
    }

    scripts
}

fn find_program(path: &str, name: &str) -> Option<PathBuf> {
    path.split(':')
        .map(|dir| Path::new(dir).join(name))
        .find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The replacement for a tool, if `dir` is the whole PATH.
    fn script(dir: &Path, name: &str) -> Option<String> {
        let files = replacements(dir.to_str().unwrap());
        let file = files.iter().find(|file| file.path.ends_with(name))?;
        Some(String::from_utf8(file.content.clone()).unwrap())
    }

    #[test]
    fn a_missing_program_says_what_to_install() {
        let dir = tempfile::tempdir().unwrap();

        assert!(
            script(dir.path(), "nslookup")
                .unwrap()
                .contains("install the package bind9-dnsutils")
        );

        std::fs::write(dir.path().join("busybox"), "").unwrap();
        assert!(
            script(dir.path(), "nslookup")
                .unwrap()
                .ends_with("/busybox nslookup \"$@\"\n")
        );
        assert!(
            script(dir.path(), "curl")
                .unwrap()
                .contains("install the package curl")
        );

        std::fs::write(dir.path().join("nslookup"), "").unwrap();
        assert_eq!(script(dir.path(), "nslookup"), None);
    }
}
