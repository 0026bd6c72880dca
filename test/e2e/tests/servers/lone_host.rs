//! A host without any file of svcnet, on which commands use their default paths.

use svcnet_e2e::{Machine, binary};
use svcnet_netlink::netns::OwnedNetNs;

/// The host `box` at 192.0.2.11. Its network namespace lasts as long as its shell.
pub(crate) fn boot() -> Machine {
    let netns = OwnedNetNs::unique("lone").unwrap();
    let mut host = Machine::in_namespace(&netns);
    host.run(&format!(
        "mount -t tmpfs -o mode=755 tmpfs /var/lib && rm -rf /etc/svcnet && hostname box &&
        ip link set lo up && ip link add eth0 up type veth peer name peer0 && ip link set peer0 up &&
        ip address add 192.0.2.11/24 dev eth0 && ip route add default via 192.0.2.1 &&
        mkdir /run/bin && ln -s {} /run/bin/svcnet &&
        unset SVCNET_CONFIG https_proxy HTTPS_PROXY && export PATH=/run/bin:$PATH HOME=/run && cd",
        binary().display()
    ));
    host
}

#[track_caller]
pub(crate) fn start_server(host: &mut Machine, flags: &str) {
    host.run(&format!("svcnet server {flags} >>/run/log 2>&1 &"));
    host.run("svcnet wait --timeout 180s || ! cat /run/log");
}
