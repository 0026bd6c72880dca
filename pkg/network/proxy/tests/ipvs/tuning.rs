//! Kernel settings that belong to no frontend.

use svcnet_netlink::ipvs::Timeouts;
use svcnet_proxy::ipvs::{self, Config, Ipvs, Tuning};
use svcnet_proxy::{Backend, HostSettings, Sysctls};

use crate::world::World;
use crate::{kernel, world};

const ARP_IGNORE: &str = "net/ipv4/conf/all/arp_ignore";
const ARP_ANNOUNCE: &str = "net/ipv4/conf/all/arp_announce";

fn tuning(strict_arp: bool, tcp: u32, udp: u32) -> Tuning {
    Tuning {
        strict_arp,
        timeouts: ipvs::Timeouts { tcp, tcp_fin: 0, udp },
    }
}

fn read(world: &World, name: &str) -> String {
    world
        .node
        .run(|| svcnet_netlink::sysctl::read(name).unwrap())
        .unwrap()
}

/// Applies changed settings.
fn converge(world: &World, backend: &mut Ipvs, tuning: Tuning) {
    let host = HostSettings {
        tuning,
        ..HostSettings::default()
    };

    world
        .node
        .run(|| {
            assert!(backend.configure(&host), "there are changes to apply");
            backend.converge(&mut std::iter::empty(), false).unwrap();

            let again = backend.converge(&mut std::iter::empty(), false).unwrap();
            assert_eq!(again.operations, 0, "no changes are left");
        })
        .unwrap();
}

#[test]
#[ignore = "needs IPVS: test/vm/run ipvs-kernel"]
fn strict_arp_and_timeouts_are_set_when_asked_for_and_put_back() {
    let world = world();

    assert_eq!(read(&world, "net/ipv4/vs/conntrack"), "1");
    assert_eq!(read(&world, "net/ipv4/vs/expire_nodest_conn"), "1");
    assert_eq!(read(&world, "net/ipv4/vs/expire_quiescent_template"), "1");
    assert_eq!(read(&world, ARP_IGNORE), "0", "not requested");

    let mut kernel = kernel(&world);
    let dir = tempfile::tempdir().unwrap();
    let before = kernel.timeouts().unwrap();
    let config = Config {
        sysctls: Some(Sysctls::new(dir.path())),
        ..Config::default()
    };
    let mut backend = world.node.run(|| Ipvs::open(&config).unwrap()).unwrap();

    converge(&world, &mut backend, tuning(true, 1000, 60));
    assert_eq!(read(&world, ARP_IGNORE), "1");
    assert_eq!(read(&world, ARP_ANNOUNCE), "2");
    let expected = Timeouts {
        tcp: 1000,
        udp: 60,
        ..before
    };
    assert_eq!(kernel.timeouts().unwrap(), expected);

    // At run time, one setting is added and another dropped.
    converge(&world, &mut backend, tuning(false, 0, 90));
    assert_eq!(read(&world, ARP_IGNORE), "0");
    assert_eq!(read(&world, ARP_ANNOUNCE), "0");
    assert_eq!(kernel.timeouts().unwrap(), Timeouts { udp: 90, ..before });

    converge(&world, &mut backend, tuning(true, 0, 0));
    assert_eq!(read(&world, ARP_IGNORE), "1");
    assert_eq!(read(&world, ARP_ANNOUNCE), "2");
    assert_eq!(kernel.timeouts().unwrap(), before);

    converge(&world, &mut backend, tuning(false, 0, 0));
    assert_eq!(read(&world, ARP_IGNORE), "0");
    assert_eq!(read(&world, ARP_ANNOUNCE), "0");
}
