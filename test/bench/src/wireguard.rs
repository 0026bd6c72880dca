//! Pod to pod across two nodes with `--overlay wireguard`, against WireGuard set up with `ip` and `wg`.
//!
//! Both sides are labs of two nodes, so pods, bridges and the other roles are the same. The second lab has
//! direct routes, which a more specific route through the hand-made device overrides. That device is the
//! kernel's where the kernel has WireGuard, as svcnet's is, and otherwise wireguard-go.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use svcnet_e2e::{Lab, until};
use svcnet_netlink::netns::NetNs;

use crate::path::{round_trips, serve, stream_to};
use crate::stats::{Spread, median, ratios, row};

/// Turns of each side in a round.
const TURNS: u32 = 5;

struct Side {
    lab: Lab,
    client: NetNs,
    server: Ipv4Addr,
    bits: Vec<f64>,
    trips: Vec<f64>,
}

pub(crate) fn measure(rounds: usize, seconds: f64, trips: u32) -> Result<()> {
    let mut sides = [Side::new("wireguard")?, Side::new("direct")?];
    let peer = sides[1].connect_by_hand()?;
    for side in &sides {
        until("the pods reach each other", || side.turn(0.2, trips / 10).ok());
    }
    for _ in 0..rounds {
        // Short alternating turns: other load on the machine then affects both sides alike.
        let mut turns = [Vec::new(), Vec::new()];
        for _ in 0..TURNS {
            for (side, turns) in sides.iter().zip(&mut turns) {
                turns.push(side.turn(seconds / f64::from(TURNS), trips / TURNS)?);
            }
        }
        for (side, turns) in sides.iter_mut().zip(turns) {
            let (bits, trips): (Vec<f64>, Vec<f64>) = turns.into_iter().unzip();
            side.bits.push(median(&bits));
            side.trips.push(median(&trips));
        }
    }
    let [ours, theirs] = &sides;
    let ratio = |ours: &[f64], theirs: &[f64]| format!("{}; bar 0.95", Spread::new(&ratios(ours, theirs), 2));
    let megabits = |bits| Spread::scaled(bits, 1e-6, 0).unit(" Mbit/s").to_string();
    row(
        &format!("throughput, pod to pod over WireGuard; over {peer}"),
        &megabits(&ours.bits),
        &megabits(&theirs.bits),
        &ratio(&ours.bits, &theirs.bits),
    );
    row(
        &format!("round trips per second, pod to pod over WireGuard; over {peer}"),
        &Spread::new(&ours.trips, 0).to_string(),
        &Spread::new(&theirs.trips, 0).to_string(),
        &ratio(&ours.trips, &theirs.trips),
    );
    Ok(())
}

impl Side {
    fn new(mode: &str) -> Result<Self> {
        let args = ["server", "agent"].map(|kind| {
            [
                format!("--{kind}-arg=--overlay={mode}"),
                format!("--{kind}-arg=--mtu=1420"),
            ]
        });
        let args: Vec<&str> = args.iter().flatten().map(String::as_str).collect();
        let lab = Lab::up(&[&["--nodes", "2"], &args[..]].concat());
        lab.pod("p1", "n1", "app=bench");
        // Its default program would take the ports of `serve`.
        lab.pod_with("p2", "n2", "app=bench", &["--", "sleep", "3600"]);
        NetNs::open(&lab.namespace("p2"))?.run(serve)??;
        Ok(Self {
            client: NetNs::open(&lab.namespace("p1"))?,
            server: lab.pod_ip("p2").parse()?,
            lab,
            bits: Vec::new(),
            trips: Vec::new(),
        })
    }

    /// Returns what the devices are.
    fn connect_by_hand(&self) -> Result<&'static str> {
        let shell = |node: &str, script: &str| {
            let ran = self.lab.exec(node, &["sh", "-ec", script]);
            ensure!(ran.ok, "{script}: {}", ran.err);
            Ok(ran.out.trim().to_string())
        };
        let secrets = [shell("n1", "wg genkey")?, shell("n2", "wg genkey")?];
        let mut is_in_kernel = true;
        for (own, other) in [(1, 2), (2, 1)] {
            // wireguard-go keeps its control sockets in one directory of the host.
            let (node, link) = (format!("n{own}"), format!("hand{own}x{}", std::process::id()));
            is_in_kernel = shell(&node, &format!("ip link add {link} type wireguard")).is_ok();
            if !is_in_kernel {
                shell(&node, &format!("wireguard-go {link} >/dev/null 2>&1"))?;
            }
            let (secret, others, pod) = (
                &secrets[own - 1],
                &secrets[other - 1],
                self.lab.pod_ip(&format!("p{other}")),
            );
            let script = format!(
                "echo {secret} | wg set {link} listen-port 51820 private-key /proc/self/fd/0 peer $(echo {others} | wg pubkey) \
                   endpoint 172.30.0.1{other}:51820 allowed-ips {pod}
                ip link set {link} mtu 1420 up
                ip route add {pod} dev {link}"
            );
            shell(&node, &script)?;
        }
        Ok(if is_in_kernel {
            "the kernel's, set up by hand"
        } else {
            "wireguard-go, set up by hand"
        })
    }

    /// Bits and round trips per second.
    fn turn(&self, seconds: f64, trips: u32) -> Result<(f64, f64)> {
        let (to, time) = (self.server, Duration::from_secs_f64(seconds));
        self.client
            .run(|| Ok((stream_to(to, time)?, round_trips(to, trips)?)))?
    }
}
