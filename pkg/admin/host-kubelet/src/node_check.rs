//! The findings of `svcnet check` that depend on the node's present state: edits of kubelet.yaml that are not
//! applied, and disks from which pods are evicted.

use std::path::Path;

use serde_json::Value;
use svcnet_check::services::Unit;
use svcnet_check::{Finding, Verdict};

use crate::findings::{SETTINGS, finding, missing};
use crate::program::Program;
use crate::supply::{self, Supply};
use crate::{disruption, fallback};

/// Blocks. `file` is kubelet.yaml, and `socket` that of the container runtime.
pub fn findings(data_dir: &Path, run_dir: &Path, file: &Path, socket: Option<&Path>) -> Vec<Finding> {
    let selection = fallback::select(&Program::new(Unit::Kubelet, data_dir, run_dir), file);
    let fields = fallback::kubelet_fields(&selection.settings.unwrap_or_default());
    let path = file.display();

    let mut findings = Vec::new();
    // The requirements report an invalid file.
    if let Some(error) = selection.error
        && fallback::read_kubelet_settings(file).is_ok()
    {
        let detail = format!("{path}: {error} (the last working settings stay in effect)");
        findings.push(missing(SETTINGS, detail));
    } else if !fields["cgroupDriver"].is_null()
        && let Some((Some(driver), _)) = socket.and_then(disruption::query_runtime)
        && let Some(mismatch) = disruption::driver_mismatch(&fields, driver)
    {
        findings.push(finding(
            SETTINGS,
            Verdict::Optional,
            format!("{path}: {mismatch}"),
        ));
    }

    let supplies = supply::measure(data_dir, socket);
    // Usually all signals refer to one disk.
    findings.extend(supplies.iter().find_map(|supply| disk_pressure(supply, &fields)));
    findings
}

fn disk_pressure(supply: &Supply, settings: &Value) -> Option<Finding> {
    let path = supply.path.as_ref()?.display();
    let threshold = supply.crossed_threshold(settings)?;
    let free = if supply.signal.ends_with("inodesFree") {
        format!("{} of {} inodes", supply.free, supply.capacity)
    } else {
        format!("{} of {} MiB", supply.free >> 20, supply.capacity >> 20)
    };
    let detail = format!(
        "the disk with {path} has {free} free, and the kubelet evicts pods below {threshold}; \
         remedy: delete files, or lower that threshold"
    );
    Some(missing("disk space", detail))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_disk_is_too_full_only_below_the_threshold_in_effect() {
        let disk = |free: u64| Supply {
            signal: "nodefs.available",
            path: Some("/pods".into()),
            capacity: 100 << 20,
            free: free << 20,
        };
        assert_eq!(disk_pressure(&disk(5), &json!({})), None);
        assert_eq!(disk_pressure(&disk(4), &json!({"evictionHard": {}})), None);

        let detail = disk_pressure(&disk(4), &json!({})).unwrap().detail;
        assert!(detail.contains("/pods has 4 of 100 MiB free"), "{detail}");
    }
}
