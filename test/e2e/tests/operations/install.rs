//! `install.sh` on a host with systemd: first installation, changed flags, an upgrade, a failed upgrade,
//! removal. `systemctl` and `journalctl` are stubs that run what the unit says; test/vm/systemd runs the same
//! steps with the real ones.

use svcnet_e2e::{Lab, Machine, binary};

const SYSTEMD: &str = r#"
mkdir -p /run/systemd/system /run/bin /run/pids /run/built
cp $systemctl /run/bin/systemctl
cat >/run/bin/journalctl <<'JOURNALCTL'
#!/bin/sh
tail -n 20 /run/svcnet-*.log
JOURNALCTL
chmod +x /run/bin/*
"#;

/// A shell on a host without any svcnet process. `svcnet` is a copy of the binary without debug information.
pub(crate) fn host(lab: &Lab) -> Machine {
    host_with(lab, ":")
}

/// Like [`host`], but runs `setup` before it hides the real host's directories, such as an /opt with Rust.
fn host_with(lab: &Lab, setup: &str) -> Machine {
    let mut host = Machine::of(lab, "client");
    let script = std::path::absolute("../../install.sh").unwrap();
    let systemctl = std::path::absolute("systemctl").unwrap();
    host.run(&format!(
        "systemctl={}
        {SYSTEMD}
        strip -o /run/built/svcnet {} && ln -s {} /run/built/install.sh
        export PATH=/run/bin:$PATH SVCNET_BIN_DIR=/run/bin SVCNET_BIN=/run/built/svcnet SVCNET_NODE_NAME=box
        cd /run/built",
        systemctl.display(),
        binary().display(),
        script.display()
    ));
    host.run(setup);
    host.run(
        "for dir in /var/lib /var/log /opt /usr/local/share; do mount -t tmpfs tmpfs $dir || exit 1; done",
    );
    host
}

/// The ID of the service's main process.
fn main_pid(host: &mut Machine) -> String {
    host.run("cat /run/pids/main")
}

fn has_setting(host: &mut Machine, setting: &str) -> bool {
    let config = host.run("cat /etc/svcnet/config.yaml");
    config.lines().any(|line| line == setting)
}

#[test]
fn a_server_is_installed_changed_upgraded_and_removed() {
    let lab = Lab::up(&[]);
    let mut host = host(&lab);
    host.run("ip -o link >links; nft list ruleset >rules; find /etc /opt /var/lib /usr/local/share >files");
    let completion = "/usr/local/share/bash-completion/completions/svcnet";

    let output = host.run("./install.sh server --dry-run");
    assert!(output.contains("start svcnet-server"), "{output}");
    host.run("find /etc /opt /var/lib /usr/local/share | diff files -");

    let output = host.run("./install.sh server --service-node-port-range 30000-31000 --node-ip 172.30.0.100");
    assert!(output.contains("svcnet-server is ready"), "{output}");
    host.run("KUBECONFIG=/etc/svcnet/kubeconfig.yaml kubectl get node box");

    let lease = svcnet_e2e::until("the controllers have a leader", || {
        let get = "KUBECONFIG=/etc/svcnet/kubeconfig.yaml kubectl get lease -n kube-system svcnet-controller";
        let (exists, text) = host.try_run(get);
        exists.then_some(text)
    });
    assert!(
        !lease.contains("_core"),
        "the full build leads as a core build: {lease}"
    );

    host.run(&format!("bash -c '. {completion}; complete -p svcnet'"));
    let first = main_pid(&mut host);

    let output = host.run("./install.sh server");
    assert!(!output.contains("restarting"), "{output}");
    assert_eq!(main_pid(&mut host), first);

    host.run("./install.sh server --cluster-domain home.arpa");
    assert_ne!(main_pid(&mut host), first, "it runs with the new flag");
    for setting in [
        "cluster-domain: \"home.arpa\"",
        "service-node-port-range: \"30000-31000\"",
        "node-name: \"box\"",
        "cni-conf-dir: \"/etc/cni/net.d\"",
    ] {
        assert!(has_setting(&mut host, setting), "{setting}");
    }

    host.run("KUBECONFIG=/etc/svcnet/kubeconfig.yaml kubectl create service clusterip kept --tcp 80");
    host.run(
        "cp svcnet next && echo >>next &&
        SVCNET_BIN=$PWD/next ./install.sh server && cmp next /run/bin/svcnet",
    );
    host.run("cmp svcnet /run/bin/svcnet.old && ls /var/lib/svcnet/before-upgrade-svcnet-*.snapshot");

    // The replaced binary can be installed again, although the other one takes its name.
    host.run("svcnet upgrade --binary /run/bin/svcnet.old && cmp svcnet /run/bin/svcnet");
    host.run("svcnet upgrade --binary /run/bin/svcnet.old && cmp next /run/bin/svcnet");
    host.run("KUBECONFIG=/etc/svcnet/kubeconfig.yaml kubectl get service kept");

    assert_invalid_requests_change_nothing(&mut host);
    assert_interrupted_upgrade_rolls_back(&mut host);

    // The installed binary needs no script, and the script can repeat the removal.
    for command in ["svcnet uninstall", "./install.sh uninstall"] {
        let output = host.run(command);
        assert!(output.contains("no traces of it remain"), "{output}");
    }
    host.run("ip -o link | diff links - && nft list ruleset | diff rules -");
    host.run("find /etc /opt /var/lib /usr/local/share | diff files -");
}

/// Invalid requests change nothing.
fn assert_invalid_requests_change_nothing(host: &mut Machine) {
    host.run("cp /etc/svcnet/config.yaml kept.yaml");
    for (command, reason) in [
        ("server --cluster-cidr 10.0.0.0/99", "--cluster-cidr"),
        ("server --no-such-flag", "--no-such-flag"),
        ("server --with-kublet", "did you mean --with-kubelet?"),
        ("server --data-dir /var/lib/other", "would start an empty one"),
        ("agent", "this host runs svcnet-server already"),
        ("start", "unknown command start"),
        ("uninstall --all", "unknown flag --all"),
        (
            "server --cluster-domain other.arpa --with-kubelet --runtime-mirror http://127.0.0.1:1",
            "nothing was changed",
        ),
    ] {
        let (succeeded, output) = host.try_run(&format!("./install.sh {command}"));
        assert!(!succeeded && output.contains(reason), "{command}: {output}");
    }

    // A program that reads all settings, but fails to start.
    host.run(
        r#"printf '#!/bin/sh\ncase $1 in server) exit 1;; esac\nexec /run/built/next "$@"\n' >broken &&
        chmod +x broken"#,
    );
    let (succeeded, output) =
        host.try_run("SVCNET_BIN=$PWD/broken SVCNET_READY_TIMEOUT=3s ./install.sh server --disable dns");
    assert!(
        !succeeded && output.contains("the previous version and settings run again"),
        "{output}"
    );
    host.run("cmp next /run/bin/svcnet && cmp kept.yaml /etc/svcnet/config.yaml");
}

/// An upgrade to a broken version is killed, and leaves the service stopped. Its repetition still returns to
/// the good version.
fn assert_interrupted_upgrade_rolls_back(host: &mut Machine) {
    host.run(
        "setsid ./next install server --binary broken --disable dns >killed 2>&1 & installer=$!
        until grep -q restarting killed; do kill -0 $installer || break; sleep 0.1; done
        kill -KILL $installer; wait $installer
        while kill -0 -$installer 2>/dev/null; do sleep 0.1; done
        systemctl stop svcnet-server; cmp broken /run/bin/svcnet",
    );

    let (succeeded, output) = host.try_run("./next upgrade --binary broken --ready-timeout 3s");
    assert!(
        !succeeded && output.contains("the previous version and settings run again"),
        "{output}"
    );
    host.run("cmp next /run/bin/svcnet && cmp kept.yaml /etc/svcnet/config.yaml");
}

/// The Debian package on the same host, with copies of /usr and of dpkg's database.
#[test]
fn a_package_starts_nothing_unasked_and_is_removed() {
    let lab = Lab::up(&[]);
    let build = std::path::absolute("../../release/build").unwrap();
    // Compressing it would take most of the time.
    let package = format!(
        "DPKG_DEB_COMPRESSOR_TYPE=none {} deb --output /run/built",
        build.display()
    );
    let mut host = host_with(&lab, &package);

    host.run(
        "mkdir -p /run/usr /run/work /var/lib/dpkg/info /var/lib/dpkg/updates && touch /var/lib/dpkg/status
        mount -t overlay overlay -o lowerdir=/usr,upperdir=/run/usr,workdir=/run/work /usr
        rm -f /usr/local/bin/svcnet && unset SVCNET_BIN_DIR SVCNET_BIN SVCNET_NODE_NAME
        ip -o link >links; nft list ruleset >rules; find /etc /opt /usr/bin /usr/lib/systemd >files",
    );

    host.run("dpkg -i svcnet_*.deb");
    let (is_running, output) = host.try_run("systemctl is-active svcnet-server");
    assert!(!is_running, "{output}");

    host.run(
        "svcnet config set server --node-name box --node-ip 172.30.0.100 && systemctl start svcnet-server",
    );
    host.run("svcnet wait --timeout 60s && KUBECONFIG=/etc/svcnet/kubeconfig.yaml kubectl get node box");
    let (succeeded, output) = host.try_run("./install.sh server");
    assert!(
        !succeeded && output.contains("installed as a package"),
        "{output}"
    );

    // An upgrade keeps the settings and restarts the server.
    let old_pid = main_pid(&mut host);
    host.run("dpkg -i svcnet_*.deb && svcnet wait --timeout 60s");
    assert_ne!(main_pid(&mut host), old_pid);
    assert!(has_setting(&mut host, "node-name: \"box\""));

    host.run("dpkg --remove svcnet && ls /var/lib/svcnet /etc/svcnet/config.yaml");
    host.run("ip -o link | diff links - && nft list ruleset | diff rules -");

    let dirs = "/etc/svcnet /var/lib/svcnet /var/lib/svcnet-volumes";
    host.run(&format!(
        "for dir in {dirs}; do install -D /dev/null $dir/mine; done; dpkg --purge svcnet"
    ));
    for dir in dirs.split(' ') {
        host.run(&format!("rm {dir}/mine && rmdir {dir}"));
    }
    host.run("find /etc /opt /usr/bin /usr/lib/systemd | diff files - && ! ls -d /var/lib/svcnet*");
}
