//! A switch with machines that have no svcnet yet. All of it disappears with the test's process.

use svcnet_e2e::{Machine, binary};
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::VethEnd;
use svcnet_netlink::netns::NetNs;

/// The router and resolver of all machines.
pub(crate) const ROUTER: u8 = 1;

/// The network 192.168.1.0/24.
pub(crate) struct Network {
    netns: NetNs,
    switch: Machine,
}

impl Network {
    pub(crate) fn new() -> Self {
        let netns = NetNs::unnamed().unwrap();
        let mut switch = Machine::in_namespace(&netns);
        switch.run("ip link add switch up type bridge mcast_snooping 0");
        Self { netns, switch }
    }

    /// A machine at 192.168.1.`number`, with `install.sh` in its working directory and a stub for
    /// `systemctl`.
    pub(crate) fn machine(&mut self, name: &str, number: u8) -> Machine {
        let own = NetNs::unnamed().unwrap();
        let end = |name, netns| VethEnd {
            name,
            mac: None,
            master: None,
            netns,
        };
        let mut rtnl = Rtnl::open_in(&self.netns).unwrap();
        rtnl.add_veth(end(name, None), end("eth0", Some(&own)), None)
            .unwrap();
        self.set_connected(name, true);

        let script = std::path::absolute("../../install.sh").unwrap();
        let systemctl = std::path::absolute("systemctl").unwrap();
        let mut machine = Machine::in_namespace(&own);
        machine.run(&format!(
            "hostname {name} && ip link set lo up && ip link set eth0 up &&
            ip address add 192.168.1.{number}/24 dev eth0 &&
            {{ [ {number} = {ROUTER} ] || ip route add default via 192.168.1.{ROUTER}; }} &&
            rm -f /etc/resolv.conf && echo nameserver 192.168.1.{ROUTER} >/etc/resolv.conf &&
            for dir in /var/lib /var/log /opt/cni /usr/local/share; do
              [ ! -d $dir ] || mount -t tmpfs tmpfs $dir || exit 1
            done &&
            {{ [ -d /opt/cni ] || mount -t tmpfs tmpfs /opt; }} &&
            rm -rf /etc/svcnet && mkdir -p /run/systemd/system /run/bin /run/pids /run/home && cd /run/home &&
            ln -s {} /run/bin/svcnet && cp {} /run/bin && cp {} . &&
            unset SVCNET_CONFIG http_proxy https_proxy HTTP_PROXY HTTPS_PROXY &&
            export HOME=/run/home PATH=/run/bin:$PATH SVCNET_BIN_DIR=/run/bin SVCNET_BIN=/run/bin/svcnet",
            binary().display(),
            systemctl.display(),
            script.display(),
        ));
        machine
    }

    /// The machine keeps its carrier while it is disconnected, as with a failed switch port.
    pub(crate) fn set_connected(&mut self, name: &str, is_connected: bool) {
        let master = if is_connected { "master switch" } else { "nomaster" };
        self.switch.run(&format!("ip link set dev {name} up {master}"));
    }
}
