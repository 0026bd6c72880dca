//! The core build: hosts whose roles run the binary in `SVCNET_CORE_BIN`. `test/core` runs these tests.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use serde_json::Value;
use svcnet_e2e::{CommandOutput, Lab, Machine, binary, svcnet, until, wait_until};

use crate::hosts::host::Host;
use crate::hosts::{AGENT, SERVER, connect, create_cluster};

const NO_CONTROLLER: &str = "core build of svcnet, which has no controller";
const MISSING: &str = "is not part of the core build of svcnet; install the full build";
const UNCHECKED: &str = "the core build of svcnet cannot check Ingresses and routes";

fn core_binary() -> PathBuf {
    let path = std::env::var_os("SVCNET_CORE_BIN");
    path.expect("set SVCNET_CORE_BIN to a core binary, or run test/core")
        .into()
}

fn core_host(name: &'static str, root: &tempfile::TempDir) -> Host {
    let mut host = Host::new(name, root.path());
    host.binary = core_binary();
    host
}

/// Runs kubectl on a server's host.
fn kubectl(host: &Host, line: &str) -> CommandOutput {
    let kubeconfig = host.path("kubeconfig.yaml");
    let words: Vec<&str> = ["--kubeconfig", &kubeconfig]
        .into_iter()
        .chain(line.split(' '))
        .collect();
    host.run("kubectl", &words)
}

fn value(host: &Host, object: &str, path: &str) -> String {
    until(&format!("{object} has {path}"), || {
        let output = kubectl(host, &format!("get {object} -o jsonpath={{{path}}}"));
        (output.ok && !output.out.is_empty()).then_some(output.out)
    })
}

/// Runs a diagnostic command on a server's host.
fn diagnose(host: &Host, line: &str) -> CommandOutput {
    let kubeconfig = host.path("kubeconfig.yaml");
    let words: Vec<&str> = line.split(' ').chain(["--kubeconfig", &kubeconfig]).collect();
    host.svcnet(&words)
}

fn in_pod(host: &Host, pod: &str, line: &str) -> CommandOutput {
    let netns = format!("{}-{pod}", host.ns.name());
    let words: Vec<&str> = ["netns", "exec", &netns]
        .into_iter()
        .chain(line.split(' '))
        .collect();
    host.run("ip", &words)
}

fn curl(address: &str) -> String {
    format!("curl -sS --noproxy * --max-time 2 http://{address}/")
}

fn lease_holder(host: &Host) -> String {
    value(
        host,
        "-n kube-system lease/svcnet-controller",
        ".spec.holderIdentity",
    )
}

fn start_server(host: &mut Host) {
    let kubeconfig = host.path("kubeconfig.yaml");
    host.start_node("server", &SERVER[..1], &["--kubeconfig-out", &kubeconfig]);
    let ready = host.svcnet(&[
        "wait",
        "--timeout",
        "90s",
        "--config",
        &host.path("home/config.yaml"),
    ]);
    assert!(ready.ok, "{ready:?}");
}

fn stop_server(host: &mut Host) {
    host.stop("server", Signal::SIGTERM);
    let run = host.path("run");
    let config = host.path("home/config.yaml");
    host.svcnet(&["stop-keeper", "--run-dir", &run, "--config", &config])
        .text();
}

/// Prevents keepers from outliving the test.
fn disable_keeper(host: &Host) {
    fs::write(host.path("home/config.yaml"), "restart-grace-period: 0s\n").unwrap();
}

#[test]
#[ignore = "needs the core build in SVCNET_CORE_BIN: run test/core"]
fn core_nodes_provide_the_network_and_diagnose_it() {
    let root = tempfile::tempdir().unwrap();
    let mut first = core_host("k1", &root);
    let mut second = core_host("k2", &root);
    connect(&first, &second);
    disable_keeper(&first);
    disable_keeper(&second);

    let kubeconfig = create_cluster(&mut first, &mut second);
    first.start_pod("visitor", SERVER[0], &kubeconfig);
    second.start_pod("web", AGENT[0], &kubeconfig);
    value(&first, "pod/visitor", ".status.podIP");
    // Only the pod on the other node backs the Service.
    kubectl(&first, "label pod visitor app=visitor --overwrite").text();

    let service = value(&first, "svc/web", ".spec.clusterIP");
    wait_until("a pod reaches the Service on the other node", || {
        in_pod(&first, "visitor", &curl(&service)).out.trim() == "web"
    });
    wait_until("the cluster DNS resolves the Service", || {
        let dig = "dig @10.96.0.10 +short +time=2 web.default.svc.cluster.local";
        in_pod(&first, "visitor", dig).out.trim() == service
    });

    let address = value(&first, "svc/web", ".status.loadBalancer.ingress[0].ip");
    wait_until("a node announces the LoadBalancer address", || {
        let arping = ["-c", "1", "-w", "1", "-I", "eth0", &address];
        first.run("arping", &arping).ok || second.run("arping", &arping).ok
    });
    wait_until("the LoadBalancer address reaches the pod", || {
        in_pod(&first, "visitor", &curl(&address)).out.trim() == "web"
    });

    diagnostics_report_unchecked_routes(&first);

    // Without rules, the policy denies all ingress.
    kubectl(
        &first,
        r#"patch networkpolicy web --type=merge -p {"spec":{"ingress":[]}}"#,
    )
    .text();
    wait_until("the NetworkPolicy drops the connection", || {
        in_pod(&first, "visitor", &curl(&service)).err.contains("(28)")
    });
    let denied = diagnose(&first, "why visitor web:80");
    assert!(!denied.ok && denied.out.contains("NetworkPolicy"), "{denied:?}");

    first.stop("visitor", Signal::SIGTERM);
    second.stop("web", Signal::SIGTERM);
}

fn diagnostics_report_unchecked_routes(server: &Host) {
    wait_until("why finds that the connection works", || {
        diagnose(server, "why visitor web:80")
            .out
            .contains("verdict: works")
    });
    let healthy = until("status finds no error", || {
        let ran = diagnose(server, "status");
        ran.ok.then_some(ran)
    });
    assert!(!healthy.out.contains("RoutesUnchecked"), "{healthy:?}");

    // The full build does not consider nodes without an ingress broken.
    let arguments = ["status", "--kubeconfig", &server.path("kubeconfig.yaml")];
    let full_build_status = server.run(&binary().to_string_lossy(), &arguments);
    assert!(full_build_status.ok, "{full_build_status:?}");

    let created = kubectl(server, "create ingress shop --rule=shop.test/*=web:80");
    assert!(created.ok && created.err.contains(NO_CONTROLLER), "{created:?}");

    let status = diagnose(server, "status");
    assert!(
        status.out.contains("[RoutesUnchecked]") && status.out.contains(UNCHECKED),
        "{status:?}"
    );

    for target in ["http://shop.test/", "shop.test"] {
        let why = diagnose(server, &format!("why outside {target} --strict"));
        assert!(
            !why.ok && why.out.contains("verdict: unverified") && why.out.contains(UNCHECKED),
            "{why:?}"
        );
    }

    let audit = diagnose(server, "policy audit");
    assert!(
        audit.out.contains(&format!("not checked: {UNCHECKED}")),
        "{audit:?}"
    );
}

#[test]
#[ignore = "needs the core build in SVCNET_CORE_BIN: run test/core"]
fn data_and_settings_survive_a_switch_to_core_and_back() {
    let root = tempfile::tempdir().unwrap();
    let mut host = Host::new("sw", root.path());
    let peer = Host::new("peer", root.path());
    connect(&host, &peer);
    let config = host.path("home/config.yaml");
    let settings = "restart-grace-period: 0s\ningress-threads: 1\ningress-host-ports: none\n";
    fs::write(&config, settings).unwrap();

    start_server(&mut host);
    for line in [
        "create deployment old --image=nginx",
        "create job once --image=busybox",
        "create ingress shop --rule=shop.test/*=web:80",
        "create secret generic key --from-literal=a=b",
    ] {
        let created = kubectl(&host, line);
        assert!(created.ok && !created.err.contains(NO_CONTROLLER), "{created:?}");
    }

    value(&host, "replicasets -l app=old", ".items[0].metadata.uid");
    let list = "get deployment/old job/once ingress/shop secret/key ingressclass/nginx \
                -o jsonpath={.items[*].metadata.uid}{.items[*].spec}{.items[*].data}";
    let stored = until("all objects exist", || {
        let output = kubectl(&host, list);
        output.ok.then_some(output.out)
    });

    stop_server(&mut host);

    host.binary = core_binary();
    host.svcnet(&[
        "config",
        "set",
        "server",
        "--config",
        &config,
        "--log-level",
        "info",
    ])
    .text();

    let written = fs::read_to_string(&config).unwrap();
    assert!(
        written.starts_with(settings) && written.contains("log-level"),
        "{written}"
    );

    start_server(&mut host);
    assert_eq!(kubectl(&host, list).out, stored);
    let created = kubectl(&host, "create deployment new --image=nginx");
    assert!(created.ok && created.err.contains(NO_CONTROLLER), "{created:?}");
    stop_server(&mut host);

    let log = fs::read_to_string(host.path("server.log")).unwrap();
    let warning = "only the full build of svcnet uses: ingress-host-ports, ingress-threads";
    assert_eq!(log.matches(warning).count(), 1, "{log}");

    host.binary = binary();
    start_server(&mut host);
    assert_eq!(kubectl(&host, list).out, stored);
    value(&host, "replicasets -l app=new", ".items[0].metadata.uid");
    stop_server(&mut host);

    // The core build also removes the files of the ingress.
    let leftover = host.dir.join("run/ingress-leftover.json");
    fs::write(&leftover, "{}").unwrap();
    host.binary = core_binary();
    host.try_cleanup(false).text();
    assert!(!leftover.exists());
}

#[test]
#[ignore = "needs the core build in SVCNET_CORE_BIN: run test/core"]
fn a_core_leader_hands_the_controllers_to_a_full_process() {
    let root = tempfile::tempdir().unwrap();
    let mut host = core_host("ld", &root);
    let peer = Host::new("peer", root.path());
    connect(&host, &peer);
    disable_keeper(&host);
    start_server(&mut host);

    assert!(lease_holder(&host).starts_with("ld_core_"));
    kubectl(&host, "create deployment web --image=nginx").text();

    host.binary = binary();
    let arguments = [
        "controller",
        "--node-name=full",
        &format!("--kubeconfig={}", host.path("kubeconfig.yaml")),
        &format!("--data-dir={}", host.path("full-data")),
        &format!("--run-dir={}", host.path("full-run")),
        &format!("--config={}", host.path("home/config.yaml")),
    ]
    .map(str::to_string);
    host.start("controller", &arguments);

    value(&host, "replicasets -l app=web", ".items[0].metadata.uid");
    assert!(lease_holder(&host).starts_with("full_"));

    host.stop("controller", Signal::SIGTERM);
    wait_until("the core server leads again", || {
        lease_holder(&host).starts_with("ld_core_")
    });
}

#[test]
#[ignore = "needs the core build in SVCNET_CORE_BIN: run test/core"]
fn whatever_is_missing_names_the_full_build() {
    let root = tempfile::tempdir().unwrap();
    let host = core_host("msg", &root);
    let config = format!("--config={}", host.path("home/config.yaml"));

    for line in [
        "lab up",
        "lab --help",
        "pod run web",
        "ingress log",
        "ui",
        "test",
        "manifest",
        "status --watch",
        "check --lab",
        "config check ingress",
        &format!("config check server {config} --ingress-threads 2"),
        &format!("agent {config} --ingress"),
    ] {
        let ran = host.svcnet(&line.split(' ').collect::<Vec<_>>());
        assert!(!ran.ok && ran.err.contains(MISSING), "{line}: {ran:?}");
    }

    let disabled = host.svcnet(&[
        "config",
        "check",
        "agent",
        &config,
        "--ingress=false",
        "--disable=ingress",
    ]);
    assert!(disabled.ok && disabled.err.is_empty(), "{disabled:?}");
    assert!(
        host.svcnet(&["--help"])
            .text()
            .contains("Only in the full build: lab, ")
    );

    let version = ["version", "-o", "json"];
    for (ran, build) in [(host.svcnet(&version), "core"), (svcnet(&version), "full")] {
        assert_eq!(serde_json::from_str::<Value>(ran.text()).unwrap()["build"], build);
    }
}

#[test]
#[ignore = "needs the core build in SVCNET_CORE_BIN: run test/core"]
fn the_installer_keeps_the_installed_build() {
    let core = core_binary();
    let full = binary();
    let lab = Lab::up(&["--nodes", "1"]);
    let mut host = Machine::of(&lab, "client");

    // Without systemd, the script installs the binary and starts nothing. It finds no Cargo.toml beside this
    // link.
    host.run(&format!(
        "for dir in /var/lib /opt /usr/local/share; do mount -t tmpfs tmpfs $dir || exit 1; done
        mkdir /run/bin /run/built && cd /run/built && ln -s {} install.sh
        strip -o core {} && strip -o full {} && export SVCNET_BIN_DIR=/run/bin",
        std::path::absolute("../../install.sh").unwrap().display(),
        core.display(),
        full.display(),
    ));

    for (supplied, flag, refusal, installed) in [
        ("core", "--core", None, "core"),
        ("core", "", None, "core"),
        ("full", "", Some("this host has the core build"), "core"),
        ("full", "--core", Some("--core selects the core build"), "core"),
        ("full", "--core --full", Some("cannot be combined"), "core"),
        ("full", "--full", None, "full"),
        ("core", "", Some("this host has the full build"), "full"),
    ] {
        let (ok, output) = host.try_run(&format!(
            "SVCNET_BIN=$PWD/{supplied} ./install.sh server --no-start {flag}"
        ));

        assert_eq!(ok, refusal.is_none(), "{output}");
        assert!(output.contains(refusal.unwrap_or_default()), "{output}");
        host.run(&format!("cmp {installed} /run/bin/svcnet"));
    }
}
