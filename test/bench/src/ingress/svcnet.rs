//! `svcnet ingress` with one worker and one Ingress, and the server that it watches.

use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};
use svcnet_e2e::wait_until;

use super::programs::Program;
use super::{BACKEND, HOST, SVCNET, request};

const API_PORT: u16 = 6443;
const KUBECONFIG: &str = "kubeconfig.yaml";

pub(super) fn server(directory: &Path, certificate: &str, key: &str) -> Result<Program> {
    let kubeconfig = directory.join(KUBECONFIG);
    let mut command = role("server", directory);
    command
        .args([
            "--disable-agent",
            "--disable",
            "ingress",
            "--node-ip",
            "127.0.0.1",
        ])
        .arg("--kubeconfig-out")
        .arg(&kubeconfig);
    let server = Program::start(command, API_PORT)?;
    wait_until("the server has written its kubeconfig", || kubeconfig.exists());

    let secret = json!({
        "metadata": {"name": "a"},
        "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": certificate, "tls.key": key},
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let client = svcnet_runtime::connect::client(&kubeconfig).await?;
        for (api, resource, object) in [
            ("api/v1", "secrets", secret),
            ("api/v1", "services", service()),
            ("apis/discovery.k8s.io/v1", "endpointslices", slice()),
            ("apis/networking.k8s.io/v1", "ingresses", ingress(HOST)),
        ] {
            let request = http::Request::post(format!("/{api}/namespaces/default/{resource}"))
                .header("content-type", "application/json")
                .body(serde_json::to_vec(&object)?)?;
            client.request_text(request).await?;
        }
        Ok(server)
    })
}

/// Requires a running [`server`] with the same directory.
pub(super) fn proxy(directory: &Path) -> Result<Program> {
    let mut command = role("ingress", directory);
    command
        .args(["--ingress-threads", "1", "--default-ssl-certificate", "default/a"])
        .arg("--kubeconfig")
        .arg(directory.join(KUBECONFIG));

    let proxy = Program::start(command, SVCNET.http)?;
    wait_until("the Ingress is served", || {
        TcpStream::connect((Ipv4Addr::LOCALHOST, SVCNET.http))
            .is_ok_and(|mut stream| request(&mut stream).is_ok())
    });
    Ok(proxy)
}

fn role(name: &str, directory: &Path) -> Command {
    let mut command = svcnet_e2e::command();
    command
        .args([name, "--node-name", "b1", "--metrics-bind-address", "127.0.0.1:0"])
        // Otherwise a keeper would outlive the benchmark.
        .args(["--restart-grace-period", "0"]);
    for (flag, suffix) in [("--data-dir", "data"), ("--run-dir", "run")] {
        command.arg(flag).arg(directory.join(format!("{name}-{suffix}")));
    }
    command
}

pub(super) fn service() -> Value {
    json!({"metadata": {"name": "a"}, "spec": {"ports": [{"port": BACKEND.port()}]}})
}

pub(super) fn slice() -> Value {
    json!({
        "metadata": {"name": "a", "namespace": "default", "labels": {"kubernetes.io/service-name": "a"}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": BACKEND.port()}],
        "endpoints": [{"addresses": [BACKEND.ip()]}],
    })
}

pub(super) fn ingress(host: &str) -> Value {
    let annotations = json!({
        "kubernetes.io/ingress.class": "nginx",
        "nginx.ingress.kubernetes.io/proxy-body-size": "0",
    });
    let backend = json!({"service": {"name": "a", "port": {"number": BACKEND.port()}}});
    json!({
        "metadata": {"name": "a", "annotations": annotations},
        "spec": {
            "rules": [{
                "host": host,
                "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]},
            }],
        },
    })
}
