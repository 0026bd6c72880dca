//! Golden transcripts: each verb in each version of the protocol. After an intended change,
//! `SVCNET_GOLDEN=write` rewrites the files; review the difference.

use std::fmt::Write as _;
use std::path::Path;

use serde_json::{Value, json};
use svcnet_e2e::Lab;
use svcnet_e2e::chain::{Attached, Chain};
use svcnet_netlink::netns::OwnedNetNs;

const VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// Builds the transcript.
struct Transcript {
    text: String,
    /// Values that vary between runs, and their placeholders.
    names: Vec<(String, &'static str)>,
}

impl Transcript {
    fn record(&mut self, what: &str, response: &Result<Value, Value>) {
        let (outcome, value) = match response {
            Ok(value) => ("answers", value),
            Err(value) => ("fails with", value),
        };
        let mut rendered = if value.is_null() {
            "nothing".to_string()
        } else {
            format!("{value:#}")
        };
        for (name, placeholder) in &self.names {
            rendered = rendered.replace(name, placeholder);
        }
        writeln!(self.text, "{what} {outcome} {rendered}\n").unwrap();
    }
}

#[test]
fn every_verb_in_every_version_answers_as_it_did() {
    let lab = Lab::up(&["--nodes", "1", "--dual-stack"]);
    let mut mismatches = Vec::new();

    for version in VERSIONS {
        let text = transcript(&lab, version);
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/cni/golden/{version}.txt"));
        if std::env::var_os("SVCNET_GOLDEN").is_some_and(|v| v == "write") {
            std::fs::write(&path, &text).unwrap();
        }

        let golden = std::fs::read_to_string(&path).unwrap_or_default();
        if text != golden {
            mismatches.push(format!("{}: it is now\n{text}", path.display()));
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// A container's life cycle, and rejected calls.
fn transcript(lab: &Lab, version: &str) -> String {
    let chain = Chain::of(lab, "n1", version);
    let plugin = &chain.plugins[0];
    let netns = OwnedNetNs::unique("e2e-golden").unwrap();
    let mut container = Attached::pod("golden", netns.path());
    // All versions use these fixed addresses, whatever was allocated before.
    let ips = json!(["10.244.0.77", "fd00:10:244::77"]);
    container.runtime = json!({
        "ips": ips,
        "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }],
    });

    let mut added = chain.add(&container);
    // The cluster's search domains are followed by those of the host that runs the test.
    if let Ok(result) = &mut added
        && let Some(search) = result["dns"]["search"].as_array_mut()
    {
        search.truncate(3);
    }

    let result = added.clone().unwrap_or_default();
    let names = [
        (container.netns.clone(), "NETNS"),
        (text(&result["interfaces"][1]["name"]), "VETH"),
        (text(&result["interfaces"][1]["mac"]), "MAC"),
    ];
    let mut transcript = Transcript {
        text: String::new(),
        names: names.into_iter().filter(|(name, _)| !name.is_empty()).collect(),
    };

    transcript.record(
        "VERSION",
        &chain.call("VERSION", &Attached::default(), plugin, &Value::Null),
    );
    transcript.record("ADD", &added);
    transcript.record("ADD again", &chain.call("ADD", &container, plugin, &Value::Null));
    transcript.record("CHECK", &chain.call("CHECK", &container, plugin, &result));

    let mut other = result.clone();
    other["ips"][0]["address"] = json!("10.244.0.99/32");
    transcript.record(
        "CHECK of another result",
        &chain.call("CHECK", &container, plugin, &other),
    );
    transcript.record(
        "STATUS",
        &chain.call("STATUS", &Attached::default(), plugin, &Value::Null),
    );

    let mut valid = plugin.clone();
    valid["cni.dev/valid-attachments"] = json!([{ "containerID": "golden", "ifname": "eth0" }]);
    transcript.record(
        "GC with it valid",
        &chain.call("GC", &Attached::default(), &valid, &Value::Null),
    );
    transcript.record(
        "CHECK after GC",
        &chain.call("CHECK", &container, plugin, &result),
    );

    transcript.record("DEL", &chain.call("DEL", &container, plugin, &result));
    transcript.record("DEL again", &chain.call("DEL", &container, plugin, &Value::Null));
    transcript.record(
        "CHECK after DEL",
        &chain.call("CHECK", &container, plugin, &result),
    );

    record_invalid_calls(&chain, &container, &mut transcript);
    transcript.text
}

fn record_invalid_calls(chain: &Chain, container: &Attached, transcript: &mut Transcript) {
    let plugin = &chain.plugins[0];
    let mut without_netns = container.clone();
    without_netns.netns = "/run/netns/e2e-nosuch".to_string();
    transcript.record(
        "ADD without a namespace",
        &chain.call("ADD", &without_netns, plugin, &Value::Null),
    );
    transcript.record(
        "DEL without a namespace",
        &chain.call("DEL", &without_netns, plugin, &Value::Null),
    );

    let no_container = Attached::default();
    transcript.record(
        "ADD of nobody",
        &chain.call("ADD", &no_container, plugin, &Value::Null),
    );
    transcript.record("FLY", &chain.call("FLY", container, plugin, &Value::Null));

    let mut config = plugin.clone();
    config["cniVersion"] = json!(chain.version);
    transcript.record(
        "ADD to a network without a name",
        &chain.run("ADD", container, &config),
    );

    config["name"] = json!("svcnet");
    config["runtimeConfig"] = json!({ "bandwidth": { "ingressRate": 1000 } });
    transcript.record("ADD with half a limit", &chain.run("ADD", container, &config));

    config["runtimeConfig"] = json!({ "ips": ["192.0.2.1"] });
    transcript.record(
        "ADD with an address of elsewhere",
        &chain.run("ADD", container, &config),
    );

    config["runtimeConfig"] = Value::Null;
    config["cniVersion"] = json!("0.2.0");
    transcript.record("ADD in version 0.2.0", &chain.run("ADD", container, &config));

    config["socket"] = json!("/run/e2e-nosuch.sock");
    config["cniVersion"] = json!(chain.version);
    config.as_object_mut().unwrap().remove("dataDir");
    transcript.record("ADD without the agent", &chain.run("ADD", container, &config));
    transcript.record(
        "STATUS without the agent",
        &chain.run("STATUS", &no_container, &config),
    );
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_string()
}
