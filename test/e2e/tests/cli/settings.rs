//! Settings that would stop a role or the kubelet are refused before the start.

use std::fs;

use svcnet_e2e::svcnet;

#[test]
fn config_check_refuses_what_stops_a_role() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.yaml");
    let path = file.to_str().unwrap();
    let data_dir = format!("data-dir: {}\n", dir.path().join("data").display());
    let check = |role: &str, settings: &str| {
        fs::write(&file, format!("{data_dir}{settings}")).unwrap();
        svcnet(&["config", "check", role, "--config", path])
    };

    let valid = "node-name: box\nprivate-registry: /etc/r.yaml\npause-image: r.example/pause:3";
    for role in [
        "server",
        "agent",
        "apiserver",
        "controller",
        "overlay",
        "proxy",
        "dns",
        "announcer",
        "ingress",
    ] {
        let ran = check(role, valid);
        assert!(ran.ok && ran.err.is_empty(), "{role}: {ran:?}");

        let ran = check(role, "node-name: My Box");
        assert!(
            !ran.ok && ran.err.contains("not a valid node name"),
            "{role}: {ran:?}"
        );
    }

    #[rustfmt::skip]
    let cases = [
        ("server", "cluster-cidr: 10.244.0.0/28", "too small"),
        ("dns", "cluster-cidr: 10.96.0.0/16", "overlap"),
        ("server", "service-cluster-ip-range: 10.96.0.0/31", "no usable address"),
        ("apiserver", "datastore-endpoint: https://127.0.0.1:1\ndatastore-cafile: /nonexistent", "PEM"),
        ("server", "audit-log-path: /dev/null/audit", "/dev/null is not a directory"),
        ("server", "secure-port: 10249", "also the port of --metrics-bind-address"),
        ("controller", "acme-server: https://ca.example", "without --acme-email"),
        ("controller", "acme-dns-domains: a.test\nacme-email: a@a.test", "set --acme-allow"),
        ("agent", "server: box:6443", "is not a URL"),
        ("agent", "token: nonsense", "K10"),
        ("proxy", "kubeconfig: /nonexistent", "/nonexistent"),
        ("server", "pause-image: My Image", "not an image name"),
        ("server", "etcd-snapshot-schedule-cron: '0 * * * *'", "use snapshot-schedule"),
    ];
    for (role, settings, reason) in cases {
        let ran = check(role, settings);
        assert!(!ran.ok && ran.err.contains(reason), "{role} {settings}: {ran:?}");
    }
}

#[test]
fn config_set_refuses_an_invalid_value_but_accepts_one_half_of_a_pair() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.yaml");
    let path = file.to_str().unwrap();
    let data_dir = format!("data-dir: {}\n", dir.path().join("data").display());
    fs::write(&file, &data_dir).unwrap();

    let invalid = svcnet(&[
        "config",
        "set",
        "server",
        "--config",
        path,
        "--node-name",
        "My Box",
    ]);
    assert!(!invalid.ok);
    assert_eq!(fs::read_to_string(&file).unwrap(), data_dir);

    let half = svcnet(&[
        "config",
        "set",
        "server",
        "--config",
        path,
        "--datastore-certfile",
        "/c",
    ]);
    assert!(half.ok && half.err.contains("does not start yet"), "{half:?}");
}

#[test]
fn check_reports_errors_in_the_files_that_the_configuration_names() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_string()
    };

    let kubelet = write("kubelet.yaml", "maxPods: \"200\"\nmaxpods: 200\n");
    let registries = write(
        "registries.yaml",
        "mirrors: {docker.io: {endpoints: [m.example]}}\n",
    );
    let settings = format!(
        "kubelet-config: /nonexistent\nprivate-registry: {registries}\n\
         cri-socket: /run/svcnet-containerd/containerd.sock\n"
    );

    let output = std::process::Command::new(svcnet_e2e::binary())
        .args([
            "check",
            "--quiet",
            "--with-kubelet",
            "--before-install",
            "--kubelet-config",
            &kubelet,
        ])
        .env("SVCNET_CONFIG", write("config.yaml", &settings))
        .output()
        .unwrap();

    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1), "{text}");

    for error in [
        "maxPods must be a whole number",
        "did you mean maxPods?",
        "did you mean endpoint?",
    ] {
        assert!(
            text.lines()
                .any(|line| line.starts_with("MISSING") && line.contains(error)),
            "{error}: {text}"
        );
    }

    assert!(
        !text.contains("not installed") && !text.contains("container runtime"),
        "{text}"
    );
}
