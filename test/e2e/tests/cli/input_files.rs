//! Near misses in files that svcnet reads.

use svcnet_e2e::svcnet;

const INGRESS: &str = "apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: page}
spec: {defaultBackend: {service: {name: page, port: {number: 80}}}}
";

#[test]
fn other_files_in_a_directory_do_not_abort_the_ingress_report() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let report = || svcnet(&["ingress", "report", "-f", dir.path().to_str().unwrap()]);

    write("page.yaml", INGRESS);
    write("kustomization.yaml", "resources: [page.yaml]");
    write(".yamllint.yaml", "extends: default");
    let complete = report();
    assert!(
        complete.text().contains("1 of 1") && complete.err.contains("kubectl kustomize"),
        "{complete:?}"
    );

    write("a.yaml", "replicas: 1");
    let partial = report();
    assert!(
        !partial.ok && partial.out.contains("1 of 1") && partial.out.contains("a.yaml: line 1"),
        "{partial:?}"
    );
}

#[test]
fn a_url_is_refused_as_a_name_for_the_certificate() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let check = |names: &str| {
        std::fs::write(file.path(), format!("tls-san: {names}")).unwrap();
        svcnet(&[
            "config",
            "check",
            "server",
            "--config",
            file.path().to_str().unwrap(),
        ])
    };

    assert!(check("[box.test, 192.0.2.1]").ok);

    let refused = check("https://box.test:6443");
    assert!(
        !refused.ok && refused.err.contains("tls-san") && refused.err.contains("use box.test"),
        "{refused:?}"
    );
}

#[test]
fn an_empty_manifest_is_an_error_instead_of_a_clean_result() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for text in ["", "\u{feff}\r\n", "---\n# Source: chart/templates/policy.yaml\n"] {
        std::fs::write(file.path(), text).unwrap();
        for (group, command) in [("policy", "audit"), ("ingress", "report")] {
            let ran = svcnet(&[group, command, "-f", file.path().to_str().unwrap()]);
            assert!(!ran.ok && ran.err.contains("contains no objects"), "{ran:?}");
        }
    }
}
