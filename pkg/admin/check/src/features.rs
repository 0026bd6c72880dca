//! Reports the optional features of the local svcnet process, such as BGP and mDNS.

use svcnet_runtime::Status;
use svcnet_runtime::feature::Feature;

use crate::finding::{Finding, Verdict};

/// Reports the state of each feature. Problems never fail the check, because the cluster works without these
/// features.
pub fn features(status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, feature) in Feature::all(status) {
        findings.extend(feature.states.iter().map(|state| Finding::ok(name, state)));
        for problem in &feature.problems {
            let detail = format!("{}; {}", problem.cause, problem.remedy).replace(char::is_control, " ");
            findings.push(Finding::new(name, Verdict::Optional, detail));
        }
    }

    findings
}
