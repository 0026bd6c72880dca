//! Lists the kernel objects that svcnet has created on a node, each as the command that deletes it.

use anyhow::{Result, bail};
use serde_json::Value;

use super::network::shell;

/// The objects by class, sorted. A class may be empty. The links of pods belong to their sandboxes, and are
/// not listed.
pub(crate) fn objects(node: &str) -> Vec<Vec<String>> {
    let mut links = Vec::new();
    let mut addresses = Vec::new();
    let mut routes = Vec::new();
    let mut rules = Vec::new();

    for link in list(node, "ip -json address") {
        let name = text(&link["ifname"]);
        if name.starts_with("svcnet") {
            links.push(format!("ip link delete {name}"));
        }
        for address in link["addr_info"].as_array().unwrap() {
            let ip = text(&address["local"]);
            let length = &address["prefixlen"];
            if name != "eth0" && address["scope"] != "host" && !ip.starts_with("fe80:") {
                addresses.push(format!("ip address delete {ip}/{length} dev {name}"));
            }
        }
    }

    for ip in ["ip -4", "ip -6"] {
        for route in list(node, &format!("{ip} -json route show table all")) {
            // svcnet's protocols have numbers, not names.
            if text(&route["protocol"]).parse::<u8>().is_ok() {
                let kind = route["type"].as_str().unwrap_or("unicast");
                let table = route["table"].as_str().unwrap_or("main");
                routes.push(format!(
                    "{ip} route delete {kind} {} table {table}",
                    text(&route["dst"])
                ));
            }
        }
        for rule in list(node, &format!("{ip} -json rule")) {
            if !matches!(rule["priority"].as_u64(), Some(0 | 32766 | 32767)) {
                rules.push(format!("{ip} rule delete priority {}", rule["priority"]));
            }
        }
    }

    let mut neighbours = Vec::new();
    for entry in list(node, "ip -json neighbour show nud permanent") {
        neighbours.push(format!(
            "ip neighbour delete {} dev {}",
            text(&entry["dst"]),
            text(&entry["dev"])
        ));
    }

    let fdb_entries = list(node, "bridge -json fdb show");
    for entry in fdb_entries.iter().filter(|entry| entry["dst"].is_string()) {
        neighbours.push(format!(
            "bridge fdb delete {} dev {} self",
            text(&entry["mac"]),
            text(&entry["ifname"])
        ));
    }

    let tables = shell(Some(node), "nft list tables");
    let tables = tables
        .lines()
        .map(|table| format!("nft delete {table}"))
        .collect();

    let mut classes = vec![links, addresses, routes, rules, neighbours, tables];
    for class in &mut classes {
        class.sort();
    }
    classes
}

/// Whether all objects of an earlier list exist.
pub(crate) fn check_restored(node: &str, earlier: &[String]) -> Result<()> {
    let mut present = objects(node).concat();
    for object in earlier {
        // Rules may share a priority, so each entry counts once.
        let Some(index) = present.iter().position(|other| other == object) else {
            bail!("{node} has not restored the object of `{object}`");
        };
        present.swap_remove(index);
    }
    Ok(())
}

/// Runs a command that prints a JSON array.
fn list(node: &str, command: &str) -> Vec<Value> {
    serde_json::from_str(&shell(Some(node), command)).unwrap()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
