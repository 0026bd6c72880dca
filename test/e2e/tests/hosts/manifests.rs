//! A server's manifests folder.

use svcnet_e2e::Machine;

use crate::hosts::backup::{MANIFESTS, start_server, wait_for_status, write_manifest};
use crate::hosts::connect;
use crate::hosts::host::Host;

fn config_maps(names: &[&str]) -> String {
    let documents = names
        .iter()
        .map(|name| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n"));
    Vec::from_iter(documents).join("---\n")
}

#[test]
fn manifests_are_applied_and_pruned_only_when_that_is_safe() {
    let root = tempfile::tempdir().unwrap();
    let host = Host::new("mf1", root.path());
    let neighbour = Host::new("mf2", root.path());
    connect(&host, &neighbour);
    let mut machine = start_server(&host, root.path());

    manifests_are_applied(&mut machine);
    objects_are_deleted_only_when_that_is_safe(&mut machine);
}

fn manifests_are_applied(machine: &mut Machine) {
    write_manifest(
        machine,
        "pruned.yaml",
        &config_maps(&["kept", "removed", "moved"]),
    );
    write_manifest(machine, "emptied.yaml", &config_maps(&["of-emptied"]));
    write_manifest(machine, "deleted.yaml", &config_maps(&["of-deleted"]));
    write_manifest(machine, "bad.yaml", &config_maps(&["valid", "Not_Valid"]));
    write_manifest(
        machine,
        "chart.yaml",
        "{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: a}}",
    );

    machine.until(
        "kubectl get configmap kept removed moved of-emptied of-deleted valid",
        "valid",
    );

    wait_for_status(machine, "bad.yaml: document 2 (ConfigMap Not_Valid): ");
    wait_for_status(machine, "svcnet has no Helm controller");
    machine.until("svcnet wait && echo ready", "ready");

    write_manifest(machine, "pruned.yaml", &config_maps(&["kept"]));
    write_manifest(
        machine,
        "bad.yaml",
        &format!("{}data: [", config_maps(&["moved"])),
    );
    machine.run(&format!(
        "cd {MANIFESTS} && : >emptied.yaml && rm deleted.yaml chart.yaml && cd /"
    ));
}

fn objects_are_deleted_only_when_that_is_safe(machine: &mut Machine) {
    machine.until("kubectl get configmap removed || true", "NotFound");
    wait_for_status(machine, "emptied.yaml: the file has no objects");
    wait_for_status(machine, "ConfigMap moved is kept");

    write_manifest(machine, "bad.yaml", &config_maps(&["valid", "moved"]));
    machine.run(&format!("rm {MANIFESTS}/emptied.yaml"));
    wait_for_status(machine, "Manifests on old: 4 of 4");
    machine.run("kubectl get configmap kept moved of-emptied of-deleted valid");
}
