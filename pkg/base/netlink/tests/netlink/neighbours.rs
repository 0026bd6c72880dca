//! Dumps of the neighbour table while other links change it.

use std::net::Ipv4Addr;
use std::thread;

use svcnet_netlink::Rtnl;
use svcnet_netlink::neigh::Neighbour;
use svcnet_netlink::netns::OwnedNetNs;

/// Adds a bridge with more neighbours than one part of a dump can hold.
fn add_crowded_link(rt: &mut Rtnl, name: &str) -> Vec<Neighbour> {
    rt.add_bridge(name, None, None).unwrap();
    let link = rt.link(name).unwrap().unwrap().index;

    let neighbours: Vec<_> = (0..3000)
        .map(|host| Neighbour {
            link,
            address: Ipv4Addr::from_bits(0x0a80_0000 + host).into(),
            mac: [2; 6],
        })
        .collect();
    for neighbour in &neighbours {
        rt.replace_neighbour(*neighbour).unwrap();
    }
    neighbours
}

#[test]
fn neighbours_are_listed_once_while_another_link_comes_and_goes() {
    let ns = OwnedNetNs::unique("svcnet-neigh").unwrap();
    let mut reader = Rtnl::open_in(&ns).unwrap();
    let mut writer = Rtnl::open_in(&ns).unwrap();
    let expected = add_crowded_link(&mut writer, "stable");

    for _ in 0..10 {
        thread::scope(|scope| {
            let change = scope.spawn(|| {
                add_crowded_link(&mut writer, "other");
                writer.delete_link_named("other").unwrap();
            });

            loop {
                let mut listed = reader.neighbours(expected[0].link).unwrap();
                listed.sort();
                assert!(listed == expected, "{} of {}", listed.len(), expected.len());
                if change.is_finished() {
                    break;
                }
            }
        });
    }
}
