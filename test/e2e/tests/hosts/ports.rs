//! The ports of a host on which the server and the agent are separate processes.

use std::fs;

use nix::sys::signal::Signal;
use svcnet_e2e::{CommandOutput, wait_until};

use crate::hosts::host::Host;
use crate::hosts::{SERVER, connect};

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: api}
spec: {type: LoadBalancer, loadBalancerClass: svcnet.io/node, ports: [{port: 6443}]}
";

fn kubectl(host: &Host, arguments: &[&str]) -> CommandOutput {
    host.run(
        "kubectl",
        &[&["--kubeconfig", &host.path("kubeconfig.yaml")], arguments].concat(),
    )
}

/// Starts a server with directories of its own.
fn start_server(host: &mut Host) {
    let line = format!(
        "server --disable-agent --node-ip {} --metrics-bind-address 127.0.0.1:10300 --data-dir {} \
         --run-dir {} --config {} --kubeconfig-out {}",
        SERVER[0],
        host.path("server"),
        host.path("server-run"),
        host.path("home/config.yaml"),
        host.path("kubeconfig.yaml"),
    );
    let arguments: Vec<String> = line.split(' ').map(str::to_string).collect();
    host.start("server", &arguments);
    wait_until("the server answers", || {
        kubectl(host, &["get", "namespace", "default"]).ok
    });
}

#[track_caller]
fn wait_for_row(host: &Host, row: &str) {
    wait_until(&format!("svcnet ports lists {row}"), || {
        let listed = host
            .svcnet(&["ports", "--config", &host.path("home/config.yaml")])
            .out;
        let words: Vec<&str> = listed.split_whitespace().collect();
        words.join(" ").contains(row)
    });
}

#[test]
fn a_service_does_not_get_the_port_of_a_restarting_server() {
    let root = tempfile::tempdir().unwrap();
    let mut host = Host::new("a", root.path());
    let neighbour = Host::new("b", root.path());
    connect(&host, &neighbour);
    start_server(&mut host);

    let kubeconfig = host.path("kubeconfig.yaml");
    let token = host.svcnet(&["token", "create", "--role", "join", "--kubeconfig", &kubeconfig]);
    let token_file = host.path("token");
    fs::write(&token_file, token.text()).unwrap();
    let url = format!("https://{}:6443", SERVER[0]);
    let flags = [
        "--server",
        &url,
        "--token-file",
        &token_file,
        "--restart-grace-period",
        "0s",
    ];
    host.start_node("agent", &SERVER[..1], &flags);

    fs::write(host.path("service.yaml"), SERVICE).unwrap();
    kubectl(&host, &["apply", "-f", &host.path("service.yaml")]).text();
    wait_for_row(
        &host,
        "6443/TCP * waiting the Service default/api port 6443/TCP is used by",
    );

    host.stop("server", Signal::SIGTERM);
    wait_for_row(
        &host,
        "6443/TCP * waiting the Service default/api port 6443/TCP is reserved for",
    );

    start_server(&mut host);
    wait_for_row(
        &host,
        "6443/TCP * waiting the Service default/api port 6443/TCP is used by",
    );

    let version = neighbour.run(
        "curl",
        &[
            "-sk",
            "--max-time",
            "20",
            "--noproxy",
            "*",
            &format!("{url}/version"),
        ],
    );
    assert!(version.out.contains("gitVersion"), "{version:?}");
}
