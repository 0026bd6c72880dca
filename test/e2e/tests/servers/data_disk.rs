//! The disk of the data directory is late, is unmounted under a server, or is lost.

use svcnet_e2e::{Machine, binary};
use svcnet_netlink::netns::OwnedNetNs;

/// The disks are overlays, because svcnet expects a directory on tmpfs to vanish.
const SET_UP: &str = r#"
    disk() {
      mkdir -p /run/$1/lower /run/$1/upper /run/$1/work $2 &&
        mount -t overlay -o lowerdir=/run/$1/lower,upperdir=/run/$1/upper,workdir=/run/$1/work $1 $2
    }
    plug() { mount --bind /run/usb-disk /var/lib/ssd; }
    unplug() { umount --lazy /var/lib/ssd; }
    start() { $SVCNET server --disable-agent --node-ip 192.0.2.1 >/run/log 2>&1 & server=$!; }
    stop() { kill $server && wait $server; }
    k() { kubectl --cache-dir /run/kubectl --kubeconfig /etc/svcnet/kubeconfig.yaml "$@"; }
    as_earlier_release() { rm /etc/svcnet/directories.json $DATA/.svcnet-id; }

    unset SVCNET_CONFIG
    DATA=/var/lib/ssd/svcnet
    disk system /var/lib && disk usb /run/usb-disk && mkdir /var/lib/ssd && plug &&
    rm -rf /etc/svcnet /etc/fstab && mkdir /etc/svcnet && echo "data-dir: $DATA" >/etc/svcnet/config.yaml &&
    ip link set lo up && ip link add eth0 up type veth peer name eth1 && ip link set eth1 up &&
    ip address add 192.0.2.1/24 dev eth0"#;
const READYZ: &str = "curl -s --noproxy '*' http://127.0.0.1:10249/readyz";
const UNMOUNTED: &str = "its disk usb is not mounted at /var/lib/ssd";

/// A host whose running server has the ConfigMap `precious`.
fn host() -> (OwnedNetNs, Machine) {
    let netns = OwnedNetNs::unique("data-disk").unwrap();
    let mut host = Machine::in_namespace(&netns);
    host.run(&format!("SVCNET='{}'{SET_UP}", binary().display()));

    host.run("start");
    host.until(READYZ, "check passed");
    host.run("k create configmap precious");
    let cluster = host.run("k get namespace kube-system -o jsonpath={.metadata.uid} 2>/dev/null");
    host.until("cat $DATA/.svcnet-id", &cluster);
    (netns, host)
}

#[track_caller]
fn wait_for_old_cluster(host: &mut Machine) {
    host.until("k get configmap precious -o name", "configmap/precious");
    host.until(READYZ, "check passed");
}

#[track_caller]
fn assert_fails(host: &mut Machine, arguments: &str, expected: &str) {
    let (succeeded, text) = host.try_run(&format!("$SVCNET {arguments}"));
    assert!(!succeeded && text.contains(expected), "{text}");
}

#[test]
fn nothing_is_written_until_a_late_data_disk_is_mounted() {
    let (_netns, mut host) = host();
    host.run("$SVCNET store snapshot /run/snapshot && stop && unplug");

    for command in ["agent", "apiserver", "dns", "kubelet", "containerd", "etcd run"] {
        host.run(&format!(": >/run/log; $SVCNET {command} >>/run/log 2>&1 &"));
        host.until("cat /run/log", UNMOUNTED);
        host.run("kill $! && { wait $! || [ $? = 143 ]; }");
    }
    for command in [
        "status",
        "etcd reset",
        "store restore /run/snapshot",
        "backup /run/backup",
    ] {
        assert_fails(&mut host, &format!("{command} --data-dir $DATA"), UNMOUNTED);
    }
    assert_fails(&mut host, "install server --dry-run", UNMOUNTED);

    host.run("start");
    host.until(READYZ, UNMOUNTED);
    assert_fails(&mut host, "status", "DataDirectoryMissing");
    assert_eq!(host.run("ls -A /var/lib/ssd"), "");

    host.run("plug");
    wait_for_old_cluster(&mut host);
    assert_eq!(host.run("grep -c 'is not mounted' /run/log"), "1");
}

#[test]
fn a_running_server_waits_for_a_displaced_data_directory_until_it_is_given_up() {
    let (_netns, mut host) = host();
    for (mishap, repair) in [
        ("unplug", "plug"),
        ("disk other $DATA", "umount --lazy $DATA"),
        ("mv $DATA $DATA.away", "rm -rf $DATA && mv $DATA.away $DATA"),
    ] {
        host.run(mishap);
        host.until(READYZ, "`svcnet start-empty /var/lib/ssd/svcnet`");
        host.run(repair);
        wait_for_old_cluster(&mut host);
    }

    assert!(host.run("$SVCNET start-empty $DATA").contains("is not missing"));
    assert_fails(
        &mut host,
        "start-empty /var/lib/typo",
        "is not a data, volume or snapshot",
    );

    host.run("unplug");
    host.until(READYZ, UNMOUNTED);
    host.run("$SVCNET start-empty $DATA");
    host.until("! k get configmap precious", "NotFound");

    // The disk was not lost after all.
    host.run("plug");
    host.until(READYZ, "was replaced by another directory");
    host.run("$SVCNET start-empty $DATA");
    wait_for_old_cluster(&mut host);
}

#[test]
fn an_unmarked_data_directory_is_awaited_and_can_be_moved() {
    let (_netns, mut host) = host();
    host.run("stop && as_earlier_release && unplug && start");
    host.until(READYZ, "footprint.json shows that svcnet has run there");
    host.run("echo 'usb /var/lib/ssd ext4 nofail' >/etc/fstab");
    host.until(READYZ, UNMOUNTED);
    assert_eq!(host.run("ls -A /var/lib/ssd"), "");

    // Nothing reveals the cluster under the mount point, so the real one takes over when it arrives.
    host.run("rm /var/lib/svcnet/footprint.json /etc/fstab");
    host.until("! k get configmap precious", "NotFound");
    host.run("plug");
    wait_for_old_cluster(&mut host);
    host.run("grep '\"usb\"' /etc/svcnet/directories.json");

    host.run("stop && mv -T $DATA /var/lib/moved");
    host.run("$SVCNET config set server --data-dir /var/lib/moved && start");
    wait_for_old_cluster(&mut host);
}

#[test]
fn a_temporary_data_directory_and_a_read_only_etc_need_no_record() {
    let (_netns, mut host) = host();
    host.run("stop && as_earlier_release && export SVCNET_KUBECONFIG_OUT=/run/kubeconfig");

    for change in [
        "export SVCNET_DATA_DIR=/run/data",
        "rm -r /run/data",
        "export SVCNET_DATA_DIR=/var/lib/new && mount -o remount,bind,ro /etc",
    ] {
        host.run(&format!("{change} && start"));
        host.until(READYZ, "check passed");
        host.run("stop && test ! -e /etc/svcnet/directories.json");
    }
}

#[test]
fn a_restored_manifest_deletes_nothing_from_a_later_snapshot() {
    let (_netns, mut host) = host();
    let add = |host: &mut Machine, name: &str| {
        host.run(&format!(
            "{{ echo ---; k create configmap {name} --dry-run=client -o yaml; }} >>/run/app.yaml &&
             cp /run/app.yaml $DATA/manifests/.draft && mv $DATA/manifests/.draft $DATA/manifests/app.yaml"
        ));
        host.until(&format!("k get configmap {name} -o name"), "configmap/");
    };

    add(&mut host, "first");
    host.run("$SVCNET backup /run/backup");
    add(&mut host, "second");
    host.run("$SVCNET store snapshot /run/snapshot && stop");

    host.run("find $DATA -mindepth 1 -delete && $SVCNET restore /run/backup && : >/run/log && start");
    host.until("cat /run/log", "applied a manifest");

    // The second restore meets a folder that has already been held back once.
    for _ in 0..2 {
        host.run("stop && $SVCNET store restore /run/snapshot --force && : >/run/log && start");
        host.until("cat /run/log", "app.yaml: not applied");
        host.run("k get configmap second");
    }

    add(&mut host, "third");
    host.run("k get configmap second");
}
