//! The memory and metrics of a lab's server or agent.

use anyhow::{Context as _, Result};
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_netlink::netns::NetNs;

use super::traffic;

const METRICS: &str = "127.0.0.1:10249";

pub(super) struct Process {
    pub(super) name: String,
    pid: i64,
    netns: NetNs,
}

impl Process {
    /// `member` is an entry of `svcnet lab list`.
    pub(super) fn from_member(member: &Value) -> Self {
        Self {
            name: format!("{} {}", member.text("kind"), member.text("name")),
            pid: member.number("pid"),
            netns: NetNs::open(member.text("netns")).unwrap(),
        }
    }

    pub(super) fn anonymous_kib(&self) -> Result<usize> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let mut total = 0;
        for key in ["RssAnon:", "VmSwap:"] {
            let line = status.lines().find_map(|line| line.strip_prefix(key));
            let line = line.with_context(|| format!("the {} has exited", self.name))?;
            total += line.trim_end_matches("kB").trim().parse::<usize>()?;
        }
        Ok(total)
    }

    pub(super) async fn scrape(&self) -> Result<String> {
        let stream = self.netns.run(|| std::net::TcpStream::connect(METRICS))??;
        stream.set_nonblocking(true)?;
        traffic::get(tokio::net::TcpStream::from_std(stream)?, METRICS, "/metrics").await
    }
}
