//! `ctr run --cni`: containers without pods, in a process's namespace.

use std::process::Command;

use svcnet_e2e::wait_until;

use crate::runtimes::containerd::Containerd;
use crate::runtimes::image;
use crate::runtimes::site::TestNode;

/// ctr only looks in fixed directories: a private mount namespace provides them.
pub(crate) fn ctr_run(site: &TestNode, containerd: &Containerd<'_>, args: &[&str]) -> Command {
    let mut script = String::new();
    for (from, to) in [
        (site.conf_dir(), "/etc/cni/net.d"),
        (site.bin_dir(), "/opt/cni/bin"),
    ] {
        let from = from.to_str().unwrap();
        script += &format!("mkdir -p {to} && mount --bind {from} {to} && ");
    }
    script += "exec \"$@\"";

    let ctr = containerd.ctr_command();
    let mut command = Command::new("unshare");
    command
        .args(["-m", "sh", "-c", &script, "sh"])
        .arg(ctr.get_program())
        .args(ctr.get_args());
    command
        .args(["run", "--cni", "--snapshotter", "native"])
        .args(args);
    command
}

#[test]
#[ignore = "needs container runtimes: test/runtimes/run"]
fn ctr_containers_get_addresses_and_give_them_back() {
    let site = TestNode::up();
    let containerd = Containerd::start(&site);

    let output = site.run(&mut ctr_run(
        &site,
        &containerd,
        &[
            "--rm",
            image::NAME,
            "one",
            "/bin/ip",
            "-4",
            "-o",
            "addr",
            "show",
            "eth0",
        ],
    ));
    assert!(output.text().contains("inet 10.244.0."), "{output:?}");
    site.await_cleanup();

    // A detached container: when it ends, `ctr` does not call the plugin.
    let detached = site.run(&mut ctr_run(
        &site,
        &containerd,
        &["-d", image::NAME, "two", "/bin/sleep", "1000000"],
    ));
    detached.text();

    let lease = &site.leases()[0];
    assert!(lease["netns"].as_str().unwrap().starts_with("/proc/"), "{lease}");
    let address = lease["addresses"][0].as_str().unwrap().to_string();
    let ping = site.lab.exec("n1", &["ping", "-c", "1", "-W", "5", &address]);
    assert!(ping.ok, "{ping:?}");

    containerd.ctr(&["task", "kill", "-s", "KILL", "two"]).text();
    wait_until("the task has ended", || {
        let deleted = containerd.ctr(&["task", "delete", "two"]);
        deleted.ok || deleted.err.contains("not found")
    });
    containerd.ctr(&["containers", "delete", "two"]).text();
    site.await_cleanup();
}
