//! Reports the optional features of the local svcnet process, such as BGP and mDNS.

use svcnet_runtime::Status;
use svcnet_runtime::feature::Feature;

use crate::finding::{Finding, Verdict};

/// The cluster runs without any of them, so no problem fails the check.
pub fn features(status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, feature) in Feature::all(status) {
        findings.extend(feature.states.iter().map(|state| Finding::fine(name, state)));
        let problems = feature
            .problems
            .iter()
            .map(|problem| format!("{}; {}", problem.cause, problem.remedy));
        findings.extend(
            problems
                .map(|detail| Finding::new(name, Verdict::Optional, detail.replace(char::is_control, " "))),
        );
    }
    findings
}
