//! The overlay among a thousand nodes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

use std::collections::BTreeMap;

use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::Change;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::underlay::Choice;
use svcnet_overlay::desired::desired;
use svcnet_overlay::plan::{Plan, plan};
use svcnet_overlay::view::{NodeNet, View};
use svcnet_overlay::{Config, Kernel, Mode, VERIFY_EVERY, apply, observe};

fn peer(n: u32, host: u8) -> NodeNet {
    NodeNet {
        addresses: vec![[172, 17, u8::try_from(n / 250).unwrap(), host].into()],
        pod_cidrs: vec![format!("10.{}.{}.0/24", 128 + n / 256, n % 256).parse().unwrap()],
        announced: None,
    }
}

fn config(mode: Mode) -> Config {
    Config {
        mode,
        underlay: Choice::default(),
        vni: svcnet_model::types::Vni::new(1).unwrap(),
        port: 8472,
        cluster_cidr: "10.128.0.0/9".parse().unwrap(),
        service_cidr: "10.96.0.0/12".parse().unwrap(),
        mtu: None,
        verify_every: VERIFY_EVERY,
    }
}

/// Adds the link towards the peers, and returns its index.
fn add_underlay(rt: &mut Rtnl) -> u32 {
    rt.add_bridge("eth0", None, None).unwrap();
    let link = rt.link("eth0").unwrap().unwrap().index;
    rt.change_link(link, &Change::up()).unwrap();
    let net = "172.16.0.1/12".parse().unwrap();
    rt.replace_address(Address { link, net }).unwrap();
    link
}

fn view_with(peers: u32) -> View {
    let mut view = View::new("n1");
    view.set("n1", Some(peer(2000, 1)));
    for n in 0..peers {
        view.set(&format!("peer-{n}"), Some(peer(n, 9)));
    }
    view
}

/// The number of requests for each kind of change with this many peers.
fn requests(mode: Mode, peers: u32) -> BTreeMap<&'static str, u32> {
    let config = config(mode);
    let run_dir = tempfile::tempdir().unwrap();
    let sysctls = Sysctls::new(run_dir.path(), "overlay");
    let netns = OwnedNetNs::unique("svcnet-ov-scale").unwrap();

    let count = || {
        let mut kernel = Kernel::open().unwrap();
        let link = add_underlay(&mut kernel.rt);
        let mut view = view_with(peers);
        let facts = observe::facts(&config, &mut kernel.rt).unwrap().unwrap();
        let mut desired_state = desired(&config, &view, &facts).unwrap();
        let (observed, _) = observe::observe(&mut kernel, &facts, &desired_state).unwrap();

        let mut apply_and_count = |plan: &Plan| {
            let before = kernel.rt.requests_sent();
            let errors = apply::apply(plan, &mut kernel, link, &sysctls);
            assert!(errors.is_empty(), "{errors:?}");
            kernel.rt.requests_sent() - before
        };
        apply_and_count(&plan(&desired_state, &observed));

        let mut counts = BTreeMap::new();
        let mut update = |what, name: &str, next| {
            let plan = desired_state.update_node(&config, &mut view, &facts, name, next);
            counts.insert(what, apply_and_count(&plan));
        };
        update("a node comes", "another", Some(peer(1500, 9)));
        update("it moves", "another", Some(peer(1500, 10)));
        update("it goes", "another", None);
        update("one in the middle moves", "peer-5", Some(peer(5, 11)));

        let path_mtu_plan = desired_state.update_path_mtu(&config, &mut view, &facts, "peer-6", Some(1400));
        counts.insert("less passes to one", apply_and_count(&path_mtu_plan));
        counts
    };
    netns.run(count).unwrap()
}

#[test]
fn changes_take_as_many_requests_with_a_thousand_nodes_as_with_ten() {
    for (mode, expected) in [
        // The link is looked up, then come forwarding entry, neighbour and route.
        (
            Mode::Vxlan,
            [("a node comes", 4), ("it moves", 2), ("it goes", 4)],
        ),
        // A route.
        (Mode::Auto, [("a node comes", 1), ("it moves", 1), ("it goes", 1)]),
    ] {
        let few = requests(mode, 10);
        assert_eq!(few, requests(mode, 1000), "{mode}");

        for (what, count) in expected {
            assert_eq!(few[what], count, "{mode}: {what}");
        }
        assert!(
            few["one in the middle moves"] <= 2 && few["less passes to one"] <= 2,
            "{few:?}"
        );
    }
}

#[test]
fn a_task_sets_up_a_thousand_peers_and_reads_them_back() {
    let config = config(Mode::Vxlan);
    let view = view_with(1000);
    let run_dir = tempfile::tempdir().unwrap();
    let sysctls = Sysctls::new(run_dir.path(), "overlay");

    let in_task = async {
        let mut blocking = Kernel::open().unwrap();
        let link = add_underlay(&mut blocking.rt);
        let mut kernel = Kernel::shared().unwrap();
        let facts = observe::facts(&config, &mut kernel.rt).await.unwrap().unwrap();
        let desired_state = desired(&config, &view, &facts).unwrap();
        let (empty, _) = observe::observe(&mut kernel, &facts, &desired_state)
            .await
            .unwrap();
        let errors = apply::apply(&plan(&desired_state, &empty), &mut kernel, link, &sysctls).await;
        assert!(errors.is_empty(), "{errors:?}");

        let (observed, _) = observe::observe(&mut kernel, &facts, &desired_state)
            .await
            .unwrap();
        assert!(observed.entries.len() > 3000, "{}", observed.entries.len());
        assert_eq!(plan(&desired_state, &observed), Plan::default());
        let (through_socket, _) = observe::observe(&mut blocking, &facts, &desired_state).unwrap();
        assert_eq!(observed.entries, through_socket.entries);
    };

    let netns = OwnedNetNs::unique("svcnet-ov-task").unwrap();
    netns
        .run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(in_task);
        })
        .unwrap();
}
