//! The ResourceQuota usage of a Pod.

use serde_json::Value;

use crate::quota::charged_resources;
use crate::rules::Fields;
use crate::types::{Total, Usage};

/// Resources whose requests a quota may also limit without the `requests.` prefix.
const UNPREFIXED: [&str; 3] = ["cpu", "ephemeral-storage", "memory"];

pub(super) fn usage(pod: &Value) -> Usage {
    let mut usage = Usage::new();
    if matches!(pod["status"].text("phase"), "Succeeded" | "Failed") {
        return usage;
    }

    usage.insert("pods".to_string(), Total::count(1));
    for part in ["requests", "limits"] {
        for (name, amount) in charged_resources(pod, part) {
            if part == "requests" && (UNPREFIXED.contains(&name.as_str()) || name.starts_with("hugepages-")) {
                usage.insert(name.clone(), amount);
            }
            usage.insert(format!("{part}.{name}"), amount);
        }
    }

    usage
}
