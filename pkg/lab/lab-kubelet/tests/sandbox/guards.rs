//! Tests what a container must not be able to do. Each attempt would be harmless if it succeeded.

use std::fs;
use std::path::Path;

use svcnet_lab_kubelet::container::{ContainerSpec, Mount, User};

use crate::harness::Test;
use crate::{Node, on_node};

pub(crate) const TESTS: &[Test] = &[
    ("writes_stay_in_the_container", writes_stay_in_the_container),
    (
        "the_hosts_secrets_and_processes_are_not_visible",
        the_hosts_secrets_and_processes_are_not_visible,
    ),
    (
        "mounts_and_the_kernel_cannot_be_changed",
        mounts_and_the_kernel_cannot_be_changed,
    ),
    ("files_give_no_rights", files_give_no_rights),
];

fn writes_stay_in_the_container() {
    on_node(async |node| {
        let directories = [
            "/usr/bin", "/etc", "/tmp", "/var/lib", "/root", "/home", "/run", "/opt", "/",
        ];
        let script = format!(
            "for d in {}; do echo x >$d/svcnet-guard || echo $d; done",
            directories.join(" ")
        );
        assert_eq!(node.output(&script).await, Vec::<String>::new());
        for directory in directories {
            assert!(!Path::new(directory).join("svcnet-guard").exists(), "{directory}");
        }

        let mut spec = node.shell(&script);
        spec.read_only_root = true;
        let finished = node.run(&spec).await;
        assert_eq!(finished.stdout.len(), directories.len(), "{finished:?}");
    });
}

fn the_hosts_secrets_and_processes_are_not_visible() {
    on_node(async |node| {
        let secrets = "/root /home /boot /etc/ssh /etc/ssl/private /etc/shadow /etc/kubernetes \
                       /etc/svcnet /proc/1/root/boot";
        let found = node
            .output(&format!("ls -A {secrets} 2>/dev/null | grep -v -e '^$' -e ':$'"))
            .await;
        assert_eq!(found, Vec::<String>::new());

        let programs = node.output("cat /proc/[0-9]*/comm").await;
        assert!(
            programs.iter().all(|name| name == "sh" || name == "cat"),
            "{programs:?}"
        );
        assert_eq!(node.output("wc -c </proc/keys").await, ["0"]);

        let devices = "fd full null ptmx pts random shm stderr stdin stdout tty urandom zero";
        assert_eq!(node.output("echo $(ls /dev)").await, [devices]);
        assert_eq!(
            node.output("echo $(ls /sys /sys/fs)").await,
            ["/sys: class devices fs /sys/fs: cgroup"]
        );
    });
}

fn mounts_and_the_kernel_cannot_be_changed() {
    on_node(async |node| {
        let attempts = [
            "mount -o remount,bind,rw /etc/ssl/certs",
            "mount -t tmpfs none /mnt",
            "umount /proc/keys",
            "umount /sys",
            "unshare -m true",
            "unshare -U true",
            "unshare -n true",
            "chroot /proc/1/root test -e /boot",
            "mknod /tmp/null c 1 3",
            "dmesg",
            "hostname other",
            "sh -c 'echo 0 >/proc/sys/kernel/panic'",
            "sh -c 'echo h >/proc/sysrq-trigger'",
            "sh -c 'echo x >/etc/ssl/certs/x'",
            "mkdir /sys/x",
            "nsenter -t 1 -m true",
        ];
        for attempt in attempts {
            let finished = node.run(&node.shell(attempt)).await;
            assert_ne!(finished.exit.code, 0, "{attempt}: {finished:?}");
            assert_ne!(finished.exit.code, 127, "{attempt}: {finished:?}");
        }
    });
}

/// A script that runs as `uid`, with `volume` at /data.
fn with_volume(node: &Node, volume: &Path, script: &str, uid: u32) -> ContainerSpec {
    let mut spec = node.shell(script);
    spec.user = User { uid, gid: uid };
    spec.mounts.push(Mount {
        from: volume.to_path_buf(),
        to: "/data".into(),
        read_only: false,
    });
    spec
}

fn files_give_no_rights() {
    on_node(async |node| {
        let volume = node.directory.path().join("volume");
        fs::create_dir(&volume).unwrap();
        let script = "cp /usr/bin/id /data/id && chmod 4755 /data/id";
        node.run(&with_volume(node, &volume, script, 0)).await;

        let script = "/data/id -u; id -u; id -g; grep CapEff /proc/self/status; echo hi >/dev/stdout; \
                      [ -w /etc/hosts ] && echo writes";
        let finished = node.run(&with_volume(node, &volume, script, 65534)).await;

        let expected = ["65534", "65534", "65534", "CapEff:\t0000000000000000", "hi"];
        assert_eq!(finished.stdout, expected);
        assert!(finished.stderr.is_empty(), "{finished:?}");
    });
}
