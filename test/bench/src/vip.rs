//! The cost of a Service per connection.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use svcnet_e2e::Lab;
use svcnet_netlink::netns::NetNs;

use crate::stats::{Spread, ratios, row};

/// From a pod on one node to a pod on another, alternating between direct and through the ClusterIP.
pub(crate) fn measure(rounds: usize, connections: u32) -> Result<()> {
    let lab = Lab::up(&[]);
    lab.pod("web1", "n2", "app=nginx");
    lab.pod("visitor", "n3", "app=visitor");
    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: nginx}\n\
         spec: {selector: {app: nginx}, ports: [{port: 80}]}\n",
    );

    let vip = lab.cluster_ip("nginx");
    let pod = lab.pod_ip("web1");
    lab.reaches("visitor", &format!("http://{vip}/"), &["web1"]);

    let visitor = NetNs::open(&lab.namespace("visitor"))?;
    let vip = SocketAddr::new(vip.parse()?, 80);
    let pod = SocketAddr::new(pod.parse()?, 80);

    let mut through_vip = Vec::new();
    let mut direct = Vec::new();
    for _ in 0..rounds {
        through_vip.push(visitor.run(|| connection_rate(vip, connections))??);
        direct.push(visitor.run(|| connection_rate(pod, connections))??);
    }

    row(
        "connections per second, pod to pod elsewhere: through the ClusterIP, straight",
        &Spread::new(&through_vip, 0).to_string(),
        &Spread::new(&direct, 0).to_string(),
        &format!("{}; bar 0.9", Spread::new(&ratios(&through_vip, &direct), 2)),
    );
    Ok(())
}

/// Sequential connections per second, each with one request and reply.
fn connection_rate(target: SocketAddr, connections: u32) -> Result<f64> {
    let start_time = Instant::now();
    let mut reply = [0; 64];
    for _ in 0..connections {
        let mut stream = TcpStream::connect_timeout(&target, Duration::from_secs(5)).context("connecting")?;
        stream.write_all(b"hostname\n")?;
        let length = stream.read(&mut reply)?;
        anyhow::ensure!(reply[..length].starts_with(b"web1"), "not answered by the pod");
    }
    Ok(f64::from(connections) / start_time.elapsed().as_secs_f64())
}
