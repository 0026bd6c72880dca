//! Entry points of the fuzz targets; the tests run them over `fuzz/seeds`. Input from a runtime may be
//! rejected, but must never crash the plugin or the daemon.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "a panic is a finding")]

use std::collections::HashMap;

use prost::Message as _;

use crate::cri;
use crate::protocol::{AddResult, Command, Invocation, RuntimeConfig, Version};

/// Environment variables as lines `NAME=VALUE`, an empty line, and the configuration in JSON.
pub fn config(data: &[u8]) {
    let end = data.windows(2).position(|w| w == b"\n\n").unwrap_or(data.len());
    let environment: HashMap<String, String> = String::from_utf8_lossy(&data[..end])
        .lines()
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect();

    let stdin = data.get(end + 2..).unwrap_or_default();
    let invocation = match Invocation::from_env(|name| environment.get(name).cloned(), stdin) {
        Ok(invocation) => invocation,
        Err(error) => {
            error.render("1.1.0");
            return;
        }
    };

    // The plugin forwards it to the daemon unchanged.
    let encoded = serde_json::to_vec(&invocation).expect("JSON");
    let received: Invocation =
        serde_json::from_slice(&encoded).expect("the daemon reads what the plugin sends");
    let request = match received.parse() {
        Ok(request) => request,
        Err(error) => {
            error.render("1.1.0");
            return;
        }
    };

    if let Some(attachment) = &request.attachment {
        assert!(
            !attachment.container().contains('/') && !attachment.ifname().contains('/'),
            "both become file names"
        );
    }
    assert!(request.command == Command::Version || !request.config.name.is_empty());

    // It is stored with the lease.
    let stored = serde_json::to_vec(&request.runtime).expect("JSON");
    let read: RuntimeConfig = serde_json::from_slice(&stored).expect("a stored lease is readable");
    assert_eq!(read, request.runtime);

    for version in Version::ALL {
        AddResult::default().render(version, request.config.prev_result.as_ref());
    }
}

/// A response of a container runtime, in protobuf.
pub fn cri(data: &[u8]) {
    _ = cri::PodSandboxStatusResponse::decode(data);
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_cause_no_panic() {
        for (target, run) in [("cni", config as fn(&[u8])), ("cri", cri)] {
            over_seeds(target, run);
        }
    }
}
