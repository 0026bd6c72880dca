//! The overlay among a thousand nodes.

use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::link::Change;
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::underlay::Choice;
use svcnet_overlay::desired::{Desired, Facts, desired};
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

/// An overlay in the current namespace that counts the netlink requests of each change.
struct CountingOverlay {
    config: Config,
    view: View,
    facts: Facts,
    desired: Desired,
    kernel: Kernel,
    underlay: u32,
    sysctls: Sysctls,
}

impl CountingOverlay {
    fn start(config: Config, view: View, sysctls: Sysctls) -> Self {
        let mut kernel = Kernel::open().unwrap();
        let underlay = add_underlay(&mut kernel.rt);
        let facts = observe::facts(&config, &mut kernel.rt).unwrap().unwrap();
        let desired = desired(&config, &view, &facts).unwrap();
        let (observed, _) = observe::observe(&mut kernel, &facts, &desired).unwrap();
        let first_plan = plan(&desired, &observed);

        let mut overlay = Self {
            config,
            view,
            facts,
            desired,
            kernel,
            underlay,
            sysctls,
        };
        overlay.apply(&first_plan);
        overlay
    }

    fn update_node(&mut self, name: &str, next: Option<NodeNet>) -> u32 {
        let plan = self
            .desired
            .update_node(&self.config, &mut self.view, &self.facts, name, next);
        self.apply(&plan)
    }

    fn update_path_mtu(&mut self, name: &str, mtu: u32) -> u32 {
        let plan = self
            .desired
            .update_path_mtu(&self.config, &mut self.view, &self.facts, name, Some(mtu));
        self.apply(&plan)
    }

    fn apply(&mut self, plan: &Plan) -> u32 {
        let before = self.kernel.rt.requests_sent();
        let errors = apply::apply(plan, &mut self.kernel, self.underlay, &self.sysctls);
        assert!(errors.is_empty(), "{errors:?}");

        self.kernel.rt.requests_sent() - before
    }
}

/// The number of requests for each kind of change.
#[derive(Debug, PartialEq)]
struct Requests {
    added: u32,
    moved: u32,
    removed: u32,
    moved_in_the_middle: u32,
    smaller_path_mtu: u32,
}

fn requests(mode: Mode, peers: u32) -> Requests {
    let run_dir = tempfile::tempdir().unwrap();
    let netns = OwnedNetNs::unique("svcnet-ov-scale").unwrap();

    let requests = netns.run(|| {
        let sysctls = Sysctls::new(run_dir.path(), "overlay");
        let mut overlay = CountingOverlay::start(config(mode), view_with(peers), sysctls);
        Requests {
            added: overlay.update_node("another", Some(peer(1500, 9))),
            moved: overlay.update_node("another", Some(peer(1500, 10))),
            removed: overlay.update_node("another", None),
            moved_in_the_middle: overlay.update_node("peer-5", Some(peer(5, 11))),
            smaller_path_mtu: overlay.update_path_mtu("peer-6", 1400),
        }
    });
    requests.unwrap()
}

#[test]
fn changes_take_as_many_requests_with_a_thousand_nodes_as_with_ten() {
    // A peer needs a lookup of the link, a forwarding entry, a neighbour and a route.
    let vxlan = requests(Mode::Vxlan, 10);
    assert_eq!(vxlan.added, 4);
    assert_eq!(vxlan.moved, 2);
    assert_eq!(vxlan.removed, 4);

    // A peer on the same link needs only a route.
    let auto = requests(Mode::Auto, 10);
    assert_eq!(auto.added, 1);
    assert_eq!(auto.moved, 1);
    assert_eq!(auto.removed, 1);

    for (mode, few) in [(Mode::Vxlan, vxlan), (Mode::Auto, auto)] {
        assert!(few.moved_in_the_middle <= 2, "{mode}: {few:?}");
        assert!(few.smaller_path_mtu <= 2, "{mode}: {few:?}");
        assert_eq!(few, requests(mode, 1000), "{mode}");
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
