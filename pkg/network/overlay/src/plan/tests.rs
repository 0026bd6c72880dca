mod properties;

use k8s_openapi::api::networking::v1::ServiceCIDR;
use svcnet_model::flannel::{Announcement, FlannelEndpoint, Vtep};
use svcnet_model::types::PodCidr;
use svcnet_netlink::underlay::{Choice, Underlay};

use super::*;
use crate::Mode;
use crate::desired::{Unreachable, Waiting, announcement, desired, disagreement};
use crate::disagreement::route_conflict;

fn config() -> Config {
    Config {
        mode: Mode::Vxlan,
        underlay: Choice::default(),
        vni: svcnet_model::types::Vni::new(1).unwrap(),
        port: 8472,
        cluster_cidr: "10.244.0.0/16".parse().unwrap(),
        service_cidr: "10.96.0.0/12".parse().unwrap(),
        mtu: None,
        verify_every: crate::VERIFY_EVERY,
    }
}

fn facts(with_bridge: bool) -> Facts {
    Facts {
        underlay: Underlay {
            link: 2,
            name: "eth0".into(),
            address: "172.30.0.11".parse().unwrap(),
            mtu: 1500,
        },
        addresses: vec!["172.30.0.11".parse().unwrap()],
        on_link: vec!["172.30.0.0/24".parse().unwrap()],
        foreign: Vec::new(),
        advertised: Vec::new(),
        corrupts: false,
        gateways: if with_bridge {
            vec!["10.244.1.1".parse().unwrap()]
        } else {
            Vec::new()
        },
    }
}

fn net(address: &str, cidrs: &[&str]) -> NodeNet {
    NodeNet {
        addresses: vec![address.parse().unwrap()],
        pod_cidrs: cidrs.iter().map(|c| c.parse().unwrap()).collect(),
        announced: None,
    }
}

fn view(peers: &[(&str, NodeNet)]) -> View {
    let mut view = View::new("n1");
    view.set("n1", Some(net("172.30.0.11", &["10.244.1.0/24"])));
    for (name, net) in peers {
        view.set(name, Some(net.clone()));
    }
    view
}

/// A node that flannel serves.
fn with_flannel(address: &str, cidr: &str, mac: &str, vni: u16) -> NodeNet {
    let vtep = Some(Vtep {
        mac: mac.parse().unwrap(),
        vni: Some(vni),
    });
    let address = address.parse().unwrap();
    NodeNet {
        announced: Some(Announcement {
            v4: Some(FlannelEndpoint { address, vtep }),
            v6: None,
        }),
        ..net("198.51.100.7", &[cidr])
    }
}

/// A fake kernel: applies a plan to the observed state.
fn applied(plan: &Plan, observed: &Observed) -> Observed {
    let mut next = observed.clone();
    for op in &plan.ops {
        match op {
            Operation::DeleteLink => {
                next.link = None;
                next.entries.retain(|e| !e.is_over_vxlan());
            }

            Operation::AddLink(link) => {
                assert!(next.link.is_none(), "the name is free");
                next.link = Some(ObservedLink {
                    vxlan: Some(link.vxlan.clone()),
                    mac: Some(link.mac),
                    mtu: link.mtu,
                    up: true,
                    has_checksum_offload: true,
                });
            }

            Operation::ChangeLink { mac, mtu } => {
                let link = next.link.as_mut().unwrap();
                link.mac = Some(*mac);
                link.mtu = *mtu;
                link.up = true;
            }

            Operation::DisableChecksumOffload => next.link.as_mut().unwrap().has_checksum_offload = false,

            Operation::DeleteUnexpectedRoute(route) => next.unexpected_routes.retain(|r| r.route != *route),
            Operation::Delete(entry) => assert!(next.entries.remove(entry), "{entry} is there"),
            Operation::Set(entry) => {
                assert!(
                    next.link.is_some() || !entry.is_over_vxlan(),
                    "{entry} needs its link"
                );

                let same: Vec<Entry> = next
                    .entries
                    .iter()
                    .filter(|e| e.key() == entry.key())
                    .copied()
                    .collect();
                assert!(same.len() < 2, "one entry is replaced, not several");
                for previous in same {
                    next.entries.remove(&previous);
                }
                next.entries.insert(*entry);
            }

            Operation::Sysctl { name, value } => _ = next.sysctls.insert(name.clone(), (*value).to_string()),
            Operation::SolicitRouters(_) => {}
            Operation::Masquerade(masquerade) => {
                next.masquerade = Some(masquerade.clone());
                next.nodes.clear();
            }

            Operation::Nodes { added, removed } => {
                for address in removed {
                    assert!(next.nodes.remove(address), "{address} is there");
                }
                next.nodes.extend(added);
            }
            Operation::SharedFilter(filter) => next.shared_filter = Some(filter.clone()),
        }
    }

    next
}

#[test]
fn a_node_among_two_from_nothing() {
    let view = view(&[("n2", net("172.30.0.12", &["10.244.2.0/24"]))]);
    let desired = desired(&config(), &view, &facts(true)).unwrap();
    let plan = plan(&desired, &Observed::default());

    assert_eq!(
        plan.to_string(),
        "add link svcnet.1 vxlan id 1 port 8472 local 172.30.0.11 mac 66:6b:8b:b8:4c:e7 mtu 1450\n\
         set address 10.244.1.0/32 dev svcnet.1\n\
         set fdb 06:80:a9:3d:2e:9b dst 172.30.0.12 dev svcnet.1\n\
         set neigh 10.244.2.0 lladdr 06:80:a9:3d:2e:9b dev svcnet.1\n\
         set route 10.96.0.0/12 dev svcnet0 src 10.244.1.1\n\
         set route 10.244.2.0/24 via 10.244.2.0 onlink dev svcnet.1\n\
         sysctl net/ipv4/conf/all/send_redirects = 0\n\
         sysctl net/ipv4/conf/svcnet.1/send_redirects = 0\n\
         sysctl net/ipv4/conf/svcnet0/send_redirects = 0\n\
         sysctl net/ipv4/ip_forward = 1\n\
         masquerade 10.244.1.0/24 except to 10.244.0.0/16 10.96.0.0/12\n\
         node addresses: add 172.30.0.12\n\
         accept 10.244.0.0/16 in iptables' table filter\n"
    );

    let after = applied(&plan, &Observed::default());
    assert!(super::plan(&desired, &after).is_empty());
}

#[test]
fn changes_of_one_peer_affect_no_other() {
    let mut view = view(&[
        ("n2", net("172.30.0.12", &["10.244.2.0/24"])),
        ("n3", net("172.30.0.13", &["10.244.3.0/24"])),
    ]);
    let facts = facts(true);
    let mut desired = desired(&config(), &view, &facts).unwrap();
    let moved = desired.update_node(
        &config(),
        &mut view,
        &facts,
        "n2",
        Some(net("172.30.0.22", &["10.244.2.0/24"])),
    );

    assert_eq!(
        moved.to_string(),
        "set fdb 06:80:a9:3d:2e:9b dst 172.30.0.22 dev svcnet.1\n\
         node addresses: add 172.30.0.22 delete 172.30.0.12\n"
    );

    let deleted = desired.update_node(&config(), &mut view, &facts, "n2", None);
    assert_eq!(
        deleted.to_string(),
        "delete route 10.244.2.0/24 via 10.244.2.0 onlink dev svcnet.1\n\
         delete neigh 10.244.2.0 lladdr 06:80:a9:3d:2e:9b dev svcnet.1\n\
         delete fdb 06:80:a9:3d:2e:9b dst 172.30.0.22 dev svcnet.1\n\
         node addresses: delete 172.30.0.22\n"
    );
}

#[test]
fn a_node_under_a_new_name_may_go_on_sending() {
    let mut view = view(&[
        ("n2", net("172.30.0.12", &["10.244.2.0/24"])),
        ("n2-again", net("172.30.0.12", &["10.244.3.0/24"])),
    ]);
    let facts = facts(false);
    let mut desired = desired(&config(), &view, &facts).unwrap();
    let deleted = desired.update_node(&config(), &mut view, &facts, "n2", None);

    assert!(
        !deleted.ops.iter().any(|op| matches!(op, Operation::Nodes { .. })),
        "{deleted}"
    );
    assert!(desired.nodes.contains(&"172.30.0.12".parse().unwrap()));
}

#[test]
fn the_port_stays_open_where_nodes_send_from_addresses_that_their_objects_do_not_list() {
    let mut view = view(&[("n2", net("172.30.0.12", &["10.244.2.0/24"]))]);
    view.set("n1", Some(net("192.168.0.1", &["10.244.1.0/24"])));
    let desired = desired(&config(), &view, &facts(false)).unwrap();

    assert_eq!(desired.masquerade.guard, None);
    assert_eq!(desired.shared_filter.port, None);
}

fn has_route(view: &View, pods: PodCidr) -> bool {
    let desired = desired(&config(), view, &facts(false)).unwrap();
    desired.entries.contains_key(&Key::Route(pods.net()))
}

#[test]
fn a_pod_network_outside_the_clusters_gets_no_route() {
    let outside: PodCidr = "198.51.100.0/24".parse().unwrap();
    let n2 = net("172.30.0.12", &["198.51.100.0/24"]);
    let mut view = view(&[("n2", n2.clone())]);

    assert!(has_route(&view, outside), "--cluster-cidr may be wrong");
    assert_eq!(
        disagreement(&config(), &view).as_deref(),
        Some("the pod CIDR 198.51.100.0/24 of n2 is outside --cluster-cidr 10.244.0.0/16")
    );

    view.is_range_certain = true;
    assert!(!has_route(&view, outside));
    assert_eq!(disagreement(&config(), &view), None);

    let ignored = peer(&config(), &view, &facts(false), "n2", &n2);
    assert_eq!(ignored.entries, []);
    assert_eq!(
        ignored.unreachable.unwrap().to_string(),
        "its pod CIDR 198.51.100.0/24 is outside the cluster CIDR 10.244.0.0/16 and is ignored"
    );
}

fn add_service_cidr(view: &mut View, name: &str, net: &str) {
    let object = serde_json::json!({
        "metadata": { "name": name },
        "spec": { "cidrs": [net] },
    });
    let object = std::sync::Arc::new(serde_json::from_value::<ServiceCIDR>(object).unwrap());
    view.service_cidrs
        .take(svcnet_runtime::Change::Apply(object), |_| {
            Some(vec![net.parse().unwrap()])
        });
}

#[test]
fn another_service_range_than_the_clusters_is_reported() {
    let mut view = view(&[]);
    add_service_cidr(&mut view, "kubernetes", "10.43.0.0/16");
    let reported = disagreement(&config(), &view).unwrap();
    assert!(
        reported
            .starts_with("--service-cluster-ip-range 10.96.0.0/12 does not match the cluster's 10.43.0.0/16"),
        "{reported}"
    );

    add_service_cidr(&mut view, "more", "10.96.0.0/12");
    assert_eq!(disagreement(&config(), &view), None);
}

#[test]
fn a_route_of_another_program_into_a_nodes_pods_is_reported() {
    let n2 = net("172.30.0.12", &["10.244.2.0/24"]);
    let mut facts = facts(false);

    for (destination, conflicts) in [
        ("10.244.2.128/25", true),
        ("10.244.2.0/24", false),
        ("10.244.3.0/25", false),
    ] {
        facts.foreign = vec![(destination.parse().unwrap(), "eth1".to_string())];
        assert_eq!(
            route_conflict(&facts.foreign, &n2).is_some(),
            conflicts,
            "{destination}"
        );
    }
}

fn in_mode(mode: Mode) -> Config {
    Config { mode, ..config() }
}

/// The desired routes in a mode, as a plan prints them.
fn routes(view: &View, mode: Mode) -> Vec<String> {
    let desired = desired(&in_mode(mode), view, &facts(false)).unwrap();
    desired
        .entries
        .values()
        .filter(|entry| matches!(entry, Entry::Route { .. }))
        .map(Entry::to_string)
        .collect()
}

#[test]
fn nodes_on_the_link_are_reached_directly_and_the_others_as_the_mode_says() {
    let view = view(&[
        ("n2", net("172.30.0.12", &["10.244.2.0/24"])),
        ("n3", net("172.31.0.13", &["10.244.3.0/24"])),
    ]);

    let direct = "route 10.244.2.0/24 via 172.30.0.12 onlink dev the nodes' link";
    let encapsulated = "route 10.244.3.0/24 via 10.244.3.0 onlink dev svcnet.1";
    assert_eq!(routes(&view, Mode::Auto), [direct, encapsulated]);
    assert_eq!(routes(&view, Mode::Direct), [direct]);

    let off_link = peer(
        &in_mode(Mode::Direct),
        &view,
        &facts(false),
        "n3",
        view.node("n3").unwrap(),
    );
    let reason = Unreachable::NotOnLink("10.244.3.0/24".parse().unwrap());
    assert_eq!(off_link.unreachable, Some(reason));
}

/// The state of an empty kernel after the desired state is applied.
fn kernel_with(desired: &Desired) -> Observed {
    applied(&plan(desired, &Observed::default()), &Observed::default())
}

#[test]
fn another_mode_takes_the_routes_over_before_it_leaves_the_link() {
    let view = view(&[("n2", net("172.30.0.12", &["10.244.2.0/24"]))]);
    let [vxlan, direct] =
        [Mode::Vxlan, Mode::Direct].map(|mode| desired(&in_mode(mode), &view, &facts(false)).unwrap());

    assert_eq!(
        plan(&direct, &kernel_with(&vxlan)).to_string(),
        "set route 10.244.2.0/24 via 172.30.0.12 onlink dev the nodes' link\n\
         masquerade 10.244.1.0/24 except to 10.244.0.0/16 10.96.0.0/12\n\
         node addresses: add 172.30.0.12\n\
         accept 10.244.0.0/16 in iptables' table filter\n\
         delete link svcnet.1\n"
    );

    let back = plan(&vxlan, &kernel_with(&direct)).to_string();
    let first = back.find("add link").unwrap();
    let last = back.find("set route 10.244.2.0/24 via 10.244.2.0").unwrap();
    assert!(first < last, "{back}");
    assert!(!back.contains("delete route"), "{back}");
}

#[test]
fn a_smaller_path_mtu_reaches_routes_and_tcp() {
    let mut view = view(&[("n2", net("172.30.0.12", &["10.244.2.0/24"]))]);
    let facts = facts(false);
    let mut vxlan = desired(&config(), &view, &facts).unwrap();
    let smaller = vxlan.update_path_mtu(&config(), &mut view, &facts, "n2", Some(1400));

    assert_eq!(
        smaller.to_string(),
        "set route 10.244.2.0/24 via 10.244.2.0 onlink dev svcnet.1 mtu 1350\n\
         masquerade 10.244.1.0/24 except to 10.244.0.0/16 10.96.0.0/12, clamp MSS\n\
         node addresses: add 172.30.0.12\n"
    );

    let restored = vxlan
        .update_path_mtu(&config(), &mut view, &facts, "n2", None)
        .to_string();
    assert!(restored.contains("onlink dev svcnet.1\nmasquerade"), "{restored}");
    assert!(!restored.contains("clamp"), "{restored}");

    let mut direct = desired(&in_mode(Mode::Direct), &view, &facts).unwrap();
    let smaller = direct.update_path_mtu(&in_mode(Mode::Direct), &mut view, &facts, "n2", Some(1400));
    assert!(
        smaller.to_string().contains("dev the nodes' link mtu 1400\n"),
        "{smaller}"
    );

    // A path that is large enough for the pods changes nothing.
    let small_pods = Config {
        mtu: Some(1200),
        ..config()
    };
    let mut vxlan = desired(&small_pods, &view, &facts).unwrap();
    assert!(
        vxlan
            .update_path_mtu(&small_pods, &mut view, &facts, "n2", Some(1400))
            .is_empty()
    );
}

#[test]
fn corrupted_checksums_are_not_offloaded() {
    let view = view(&[]);
    let corrupting = Facts {
        corrupts: true,
        ..facts(false)
    };
    let desired = desired(&config(), &view, &corrupting).unwrap();
    let plan_text = plan(&desired, &Observed::default()).to_string();

    assert!(
        plan_text.contains("change link svcnet.1 tx-checksumming off"),
        "{plan_text}"
    );

    let after = applied(&plan(&desired, &Observed::default()), &Observed::default());
    assert!(plan(&desired, &after).is_empty());

    // Someone has switched it on again.
    let mut on = after;
    on.link.as_mut().unwrap().has_checksum_offload = true;
    assert_eq!(
        plan(&desired, &on).to_string(),
        "change link svcnet.1 tx-checksumming off\n"
    );
}

#[test]
fn links_of_other_kinds_are_replaced_and_duplicates_removed() {
    let view = view(&[("n2", net("172.30.0.12", &["10.244.2.0/24"]))]);
    let desired = desired(&config(), &view, &facts(false)).unwrap();
    let converged = applied(&plan(&desired, &Observed::default()), &Observed::default());
    let mut other_port = converged.clone();

    other_port.link.as_mut().unwrap().vxlan.as_mut().unwrap().port = 4789;
    let text = plan(&desired, &other_port).to_string();
    assert!(
        text.starts_with("delete link svcnet.1\nadd link svcnet.1"),
        "{text}"
    );
    assert!(!text.contains("delete route"), "goes with its link: {text}");

    let mut duplicated = converged.clone();
    let mac = crate::desired::vxlan_mac("n2");
    duplicated.entries.insert(Entry::Fdb {
        mac,
        destination: "172.30.0.99".parse().unwrap(),
    });
    assert_eq!(
        plan(&desired, &duplicated).to_string(),
        format!("delete fdb {mac} dst 172.30.0.99 dev svcnet.1\n")
    );

    let mut moved = converged;
    moved.entries.remove(&Entry::Fdb {
        mac,
        destination: "172.30.0.12".parse().unwrap(),
    });
    moved.entries.insert(Entry::Fdb {
        mac,
        destination: "172.30.0.99".parse().unwrap(),
    });
    assert_eq!(
        plan(&desired, &moved).to_string(),
        format!("set fdb {mac} dst 172.30.0.12 dev svcnet.1\n")
    );
}

#[test]
fn waits_for_the_own_node_and_its_pod_cidr() {
    let mut view = View::new("n1");
    assert_eq!(desired(&config(), &view, &facts(false)), Err(Waiting::Node));
    view.set("n1", Some(net("172.30.0.11", &[])));
    assert_eq!(desired(&config(), &view, &facts(false)), Err(Waiting::PodCidr));
}

#[test]
fn a_node_with_flannel_is_reached_as_it_announces() {
    let flannel = with_flannel("172.30.0.12", "10.244.2.0/24", "c6:3e:32:b2:0a:7f", 1);
    let view = view(&[("n2", flannel)]);
    let desired = desired(&config(), &view, &facts(false)).unwrap();
    let text = plan(&desired, &Observed::default()).to_string();
    let expected = "\
         set fdb c6:3e:32:b2:0a:7f dst 172.30.0.12 dev svcnet.1\n\
         set neigh 10.244.2.0 lladdr c6:3e:32:b2:0a:7f dev svcnet.1\n\
         set route 10.244.2.0/24 via 10.244.2.0 onlink dev svcnet.1\n";

    assert!(text.contains(expected), "{text}");
    assert!(
        text.contains("node addresses: add 172.30.0.12 198.51.100.7\n"),
        "{text}"
    );
}

fn flannel_node(n: u8, mac: &str, vni: u16) -> NodeNet {
    with_flannel(&format!("172.30.0.{n}"), &format!("10.244.{n}.0/24"), mac, vni)
}

fn why_unreachable(view: &View, name: &str) -> Option<Unreachable> {
    peer(&config(), view, &facts(false), name, view.node(name).unwrap()).unreachable
}

#[test]
fn a_node_with_flannel_cannot_take_over_the_packets_of_another() {
    let flannel_mac = "c6:3e:32:b2:0a:7f";
    let n3_mac = crate::desired::vxlan_mac("n3").to_string();
    let view = view(&[
        ("a4", flannel_node(4, &n3_mac, 1)),
        ("a5", flannel_node(5, flannel_mac, 1)),
        ("a6", flannel_node(6, flannel_mac, 1)),
        ("a7", flannel_node(7, "c6:3e:32:b2:0a:80", 9)),
        ("n3", net("172.30.0.3", &["10.244.3.0/24"])),
    ]);

    assert_eq!(why_unreachable(&view, "n3"), None);
    assert_eq!(
        why_unreachable(&view, "a4"),
        Some(Unreachable::SameMac(n3_mac.parse().unwrap()))
    );
    assert_eq!(why_unreachable(&view, "a5"), None);
    assert_eq!(
        why_unreachable(&view, "a6"),
        Some(Unreachable::SameMac(flannel_mac.parse().unwrap()))
    );
    assert_eq!(why_unreachable(&view, "a7"), Some(Unreachable::OtherVni(9)));
}

/// This node's flannel annotations, as lines of `name=value`.
fn annotations(view: &View, config: &Config) -> String {
    let all = announcement(config, view, &facts(false)).unwrap().annotations();
    let all = all.into_iter().filter_map(|(name, text)| {
        let name = name.strip_prefix("flannel.alpha.coreos.com/")?;
        Some(format!("{name}={}\n", text?))
    });
    all.collect::<String>()
}

#[test]
fn this_node_announces_every_family_of_its_pods() {
    let mut view = view(&[]);
    let v4 = "backend-data={\"VNI\":1,\"VtepMAC\":\"66:6b:8b:b8:4c:e7\"}\n\
              backend-type=vxlan\n\
              kube-subnet-manager=true\n\
              public-ip=172.30.0.11\n";

    assert_eq!(annotations(&view, &config()), v4);

    let direct = Config {
        mode: Mode::Direct,
        ..config()
    };
    assert_eq!(
        annotations(&view, &direct),
        "backend-data=null\n\
         backend-type=host-gw\n\
         kube-subnet-manager=true\n\
         public-ip=172.30.0.11\n"
    );

    let mut dual = net("172.30.0.11", &["10.244.1.0/24", "fd00:10:244:1::/64"]);
    dual.addresses.push("fd00::11".parse().unwrap());
    view.set("n1", Some(dual));
    let both = annotations(&view, &config());
    assert!(both.contains("backend-v6-data={\"VNI\":1,"), "{both}");
    assert!(both.contains("public-ipv6=fd00::11\n"), "{both}");
}
