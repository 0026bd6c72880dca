//! Pod to pod across two nodes, over links made by the overlay and over the same links made with `ip`.
//!
//! ```text
//! pod 10.244.1.2 --- svcnet0 node 172.30.0.11 === 172.30.0.12 node svcnet0 --- 10.244.2.2 pod
//! ```
//! Pods, bridges and the link between the nodes are the same on all sides; only the connection between the
//! bridges differs. The overlay's side includes its nftables table, and so connection tracking. A network
//! made with `ip` alone has neither, but its pods cannot reach the outside. A third side therefore adds a
//! masquerading rule, and with it connection tracking.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::sysctl;
use svcnet_netlink::sysctls::Sysctls;
use svcnet_netlink::underlay::Choice;
use svcnet_overlay::desired::desired;
use svcnet_overlay::plan::plan;
use svcnet_overlay::view::{NodeNet, View};
use svcnet_overlay::{Config, Kernel, Mode, VERIFY_EVERY, apply, observe};

use crate::path::{ip, round_trips, serve, stream_to};
use crate::stats::{Spread, median, ratios, row};

/// Networks measured side by side.
const SIDES: usize = 3;
/// Turns per round, over all sides.
const TURNS: usize = 10 * SIDES;
const TURNS_PER_SIDE: f64 = 10.0;
/// The rules that a hand-made network needs for its pods to reach the outside.
const MASQUERADE: &str = "table ip hand {
  chain postrouting {
    type nat hook postrouting priority srcnat
    ip saddr 10.244.0.0/16 ip daddr 10.244.0.0/16 accept
    ip saddr 10.244.0.0/16 masquerade
  }
}
";

/// Two nodes, and a pod on each.
struct Network {
    pods: [OwnedNetNs; 2],
    _nodes: [OwnedNetNs; 2],
    _run_dir: tempfile::TempDir,
}

/// How the network between the nodes is set up.
#[derive(Clone, Copy)]
enum Setup {
    Overlay(Mode),
    Manual(Mode),
    /// With `ip`, with [`MASQUERADE`].
    ManualMasqueraded(Mode),
}

#[derive(Default)]
struct Rates {
    bits: Vec<f64>,
    trips: Vec<f64>,
}

/// Prints throughput and round trips against hand-made links, over VXLAN and direct.
pub(crate) fn measure(rounds: usize, seconds: f64, trips: u32) -> Result<()> {
    for (mode, what) in [
        (Mode::Vxlan, "pod to pod over VXLAN; over one made with `ip`"),
        (
            Mode::Direct,
            "pod to pod over direct routes; over routes made with `ip`",
        ),
    ] {
        let networks = [
            Network::new(Setup::Overlay(mode))?,
            Network::new(Setup::Manual(mode))?,
            Network::new(Setup::ManualMasqueraded(mode))?,
        ];
        let mut rates: [Rates; SIDES] = Default::default();

        // Warm up: the first packets of a path are slower.
        for network in &networks {
            network.measure(&mut Rates::default(), 0.2, trips / 10)?;
        }

        for round in 0..rounds {
            // Short alternating turns: other load on the machine then affects all sides alike.
            let mut turns: [Rates; SIDES] = Default::default();
            for turn in 0..TURNS {
                let side = (round + turn) % SIDES;
                networks[side].measure(&mut turns[side], seconds / TURNS_PER_SIDE, trips / 10)?;
            }
            for (rates, turns) in rates.iter_mut().zip(&turns) {
                rates.bits.push(median(&turns.bits));
                rates.trips.push(median(&turns.trips));
            }
        }

        let [ours, bare, masqueraded] = &rates;
        print(what, ours, bare, "bar 0.98");
        let what = format!("{what} and a rule that masquerades");
        print(&what, ours, masqueraded, "which tracks connections as well");
        let what = format!("pod to pod by {mode} made with `ip`, with a rule that masquerades; bare");
        print(&what, masqueraded, bare, "what connection tracking costs");
    }
    Ok(())
}

fn gigabits(bits: &[f64]) -> String {
    Spread::scaled(bits, 1e-9, 1).unit(" Gbit/s").to_string()
}

fn print(what: &str, ours: &Rates, theirs: &Rates, remark: &str) {
    row(
        &format!("throughput, {what}"),
        &gigabits(&ours.bits),
        &gigabits(&theirs.bits),
        &format!("{}; {remark}", Spread::new(&ratios(&ours.bits, &theirs.bits), 2)),
    );
    row(
        &format!("round trips per second, {what}"),
        &Spread::new(&ours.trips, 0).to_string(),
        &Spread::new(&theirs.trips, 0).to_string(),
        &format!(
            "{}; {remark}",
            Spread::new(&ratios(&ours.trips, &theirs.trips), 2)
        ),
    );
}

impl Network {
    fn new(setup: Setup) -> Result<Self> {
        let nodes = [OwnedNetNs::unique("bench")?, OwnedNetNs::unique("bench")?];
        let pods = [OwnedNetNs::unique("bench")?, OwnedNetNs::unique("bench")?];
        let run_dir = tempfile::tempdir()?;

        ip(
            &nodes[0],
            &format!("link add eth0 type veth peer name eth0 netns {}", nodes[1].name()),
        )?;
        for (n, node, pod) in [(1, &nodes[0], &pods[0]), (2, &nodes[1], &pods[1])] {
            ip(node, &format!("address add 172.30.0.1{n}/24 dev eth0"))?;
            ip(node, "link set eth0 up")?;
            ip(node, "link add svcnet0 type bridge")?;
            ip(node, &format!("address add 10.244.{n}.1/24 dev svcnet0"))?;
            ip(node, "link set svcnet0 up")?;

            ip(
                node,
                &format!("link add pod type veth peer name eth0 netns {}", pod.name()),
            )?;
            ip(node, "link set pod master svcnet0 up")?;
            ip(pod, "link set eth0 mtu 1450 up")?;
            ip(pod, &format!("address add 10.244.{n}.2/24 dev eth0"))?;
            ip(pod, &format!("route add default via 10.244.{n}.1"))?;
        }

        for (n, node) in [(1, &nodes[0]), (2, &nodes[1])] {
            match setup {
                Setup::Overlay(mode) => {
                    let sysctls = Sysctls::new(run_dir.path(), "overlay");
                    node.run(|| set_up_overlay(mode, n, &sysctls))??;
                }
                Setup::Manual(mode) | Setup::ManualMasqueraded(mode) => {
                    node.run(|| sysctl::set("net/ipv4/ip_forward", "1"))??;
                    set_up_manually(mode, n, node)?;
                    if matches!(setup, Setup::ManualMasqueraded(_)) {
                        masquerade(node, run_dir.path())?;
                    }
                }
            }
        }

        pods[1].run(serve)??;
        Ok(Self {
            pods,
            _nodes: nodes,
            _run_dir: run_dir,
        })
    }

    fn measure(&self, rates: &mut Rates, seconds: f64, trips: u32) -> Result<()> {
        let to = Ipv4Addr::new(10, 244, 2, 2);
        let time = Duration::from_secs_f64(seconds);
        rates.bits.push(self.pods[0].run(|| stream_to(to, time))??);
        rates.trips.push(self.pods[0].run(|| round_trips(to, trips))??);
        Ok(())
    }
}

/// Sets up one node as the overlay would for two Nodes.
fn set_up_overlay(mode: Mode, own: u8, sysctls: &Sysctls) -> Result<()> {
    let config = Config {
        mode,
        underlay: Choice::default(),
        vni: svcnet_api::types::Vni::new(1)?,
        port: 8472,
        cluster_cidr: "10.244.0.0/16".parse()?,
        service_cidr: "10.96.0.0/12".parse()?,
        mtu: None,
        verify_every: VERIFY_EVERY,
    };

    let mut view = View::new(format!("n{own}"));
    for n in [1, 2] {
        let node = NodeNet {
            addresses: vec![[172, 30, 0, 10 + n].into()],
            pod_cidrs: vec![format!("10.244.{n}.0/24").parse()?],
            announced: None,
        };
        view.set(&format!("n{n}"), Some(node));
    }

    let mut kernel = Kernel::open()?;
    let facts = observe::facts(&config, &mut kernel.rt)?.map_err(|error| anyhow::anyhow!("{error}"))?;
    let desired = desired(&config, &view, &facts).map_err(|waiting| anyhow::anyhow!("{waiting}"))?;
    let (observed, _) = observe::observe(&mut kernel, &facts, &desired)?;
    let errors = apply::apply(
        &plan(&desired, &observed),
        &mut kernel,
        facts.underlay.link,
        sysctls,
    );
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}

/// The same with `ip` and `bridge`.
fn set_up_manually(mode: Mode, own: u8, node: &OwnedNetNs) -> Result<()> {
    let peer = 3 - own;
    if mode == Mode::Direct {
        return ip(
            node,
            &format!("route add 10.244.{peer}.0/24 via 172.30.0.1{peer} dev eth0"),
        );
    }

    let vxlan = format!("vxlan id 1 dstport 8472 local 172.30.0.1{own} dev eth0 nolearning");
    ip(
        node,
        &format!("link add vx address 02:00:00:00:00:0{own} mtu 1450 type {vxlan}"),
    )?;
    ip(node, &format!("address add 10.244.{own}.0/32 dev vx"))?;
    ip(node, "link set vx up")?;

    let fdb = format!("fdb append 02:00:00:00:00:0{peer} dev vx dst 172.30.0.1{peer}");
    let status = node.run(|| std::process::Command::new("bridge").args(fdb.split(' ')).status())??;
    ensure!(status.success(), "bridge {fdb}");

    ip(
        node,
        &format!("neigh add 10.244.{peer}.0 lladdr 02:00:00:00:00:0{peer} dev vx"),
    )?;
    ip(
        node,
        &format!("route add 10.244.{peer}.0/24 via 10.244.{peer}.0 dev vx onlink"),
    )
}

fn masquerade(node: &OwnedNetNs, scratch: &Path) -> Result<()> {
    let file = scratch.join("masquerade.nft");
    std::fs::write(&file, MASQUERADE)?;
    let loaded = node.run(|| std::process::Command::new("nft").arg("-f").arg(&file).status())??;
    ensure!(loaded.success(), "nft refused its rules");
    Ok(())
}
