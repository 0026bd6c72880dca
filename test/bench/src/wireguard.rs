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

/// The rates per second of one turn.
struct Turn {
    bits: f64,
    trips: f64,
}

fn format_ratio(ours: &[f64], theirs: &[f64]) -> String {
    format!("{}; bar 0.95", Spread::new(&ratios(ours, theirs), 2))
}

fn megabits(bits: &[f64]) -> String {
    Spread::scaled(bits, 1e-6, 0).unit(" Mbit/s").to_string()
}

pub(crate) fn measure(rounds: usize, seconds: f64, trips: u32) -> Result<()> {
    let mut sides = [Side::new("wireguard")?, Side::new("direct")?];
    let peer = sides[1].connect_manually()?;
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
            let bits: Vec<f64> = turns.iter().map(|turn| turn.bits).collect();
            let trips: Vec<f64> = turns.iter().map(|turn| turn.trips).collect();
            side.bits.push(median(&bits));
            side.trips.push(median(&trips));
        }
    }

    let [ours, theirs] = &sides;
    row(
        &format!("throughput, pod to pod over WireGuard; over {peer}"),
        &megabits(&ours.bits),
        &megabits(&theirs.bits),
        &format_ratio(&ours.bits, &theirs.bits),
    );
    row(
        &format!("round trips per second, pod to pod over WireGuard; over {peer}"),
        &Spread::new(&ours.trips, 0).to_string(),
        &Spread::new(&theirs.trips, 0).to_string(),
        &format_ratio(&ours.trips, &theirs.trips),
    );
    Ok(())
}

impl Side {
    fn new(mode: &str) -> Result<Self> {
        let lab = Lab::up(&[
            "--nodes",
            "2",
            &format!("--server-arg=--overlay={mode}"),
            "--server-arg=--mtu=1420",
            &format!("--agent-arg=--overlay={mode}"),
            "--agent-arg=--mtu=1420",
        ]);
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

    /// Returns a description of the devices.
    fn connect_manually(&self) -> Result<&'static str> {
        let secrets = [self.shell("n1", "wg genkey")?, self.shell("n2", "wg genkey")?];
        let mut is_in_kernel = true;
        for (own, other) in [(1, 2), (2, 1)] {
            // wireguard-go keeps its control sockets in one directory of the host.
            let node = format!("n{own}");
            let link = format!("hand{own}x{}", std::process::id());
            is_in_kernel = self
                .shell(&node, &format!("ip link add {link} type wireguard"))
                .is_ok();
            if !is_in_kernel {
                self.shell(&node, &format!("wireguard-go {link} >/dev/null 2>&1"))?;
            }

            let secret = &secrets[own - 1];
            let peer_secret = &secrets[other - 1];
            let pod = self.lab.pod_ip(&format!("p{other}"));
            let script = format!(
                "echo {secret} | wg set {link} listen-port 51820 private-key /proc/self/fd/0 \
                   peer $(echo {peer_secret} | wg pubkey) \
                   endpoint 172.30.0.1{other}:51820 allowed-ips {pod}
                ip link set {link} mtu 1420 up
                ip route add {pod} dev {link}"
            );
            self.shell(&node, &script)?;
        }

        Ok(if is_in_kernel {
            "the kernel's, set up by hand"
        } else {
            "wireguard-go, set up by hand"
        })
    }

    /// Runs a script on a node, and returns its output.
    fn shell(&self, node: &str, script: &str) -> Result<String> {
        let output = self.lab.exec(node, &["sh", "-ec", script]);
        ensure!(output.ok, "{script}: {}", output.err);
        Ok(output.out.trim().to_string())
    }

    fn turn(&self, seconds: f64, trips: u32) -> Result<Turn> {
        let to = self.server;
        let time = Duration::from_secs_f64(seconds);
        self.client.run(|| {
            Ok(Turn {
                bits: stream_to(to, time)?,
                trips: round_trips(to, trips)?,
            })
        })?
    }
}
