//! Who can connect to a server's etcd, and who can fetch its CA.

use std::process::Command;

use svcnet_e2e::CommandOutput;
use svcnet_e2e::managed_etcd::{CLIENT_PORT, PEER_PORT};

use super::host::Host;
use super::sandbox::shell;

const CA_PATH: &str = "/svcnet/v1/etcd/join";
/// The servers' token fetches the CA, so it is as secret.
const TOKEN_PATH: &str = "/svcnet/v1/install/server/token";
const ADMIN_KUBECONFIG: &str = "kubeconfig.yaml";
const NODE_KUBECONFIG: &str = "data/agent/kubeconfig.yaml";

#[derive(Debug)]
pub(super) enum Credential {
    Nothing,
    Token(String),
    /// A file with a certificate and its key.
    Certificate(String),
}

#[derive(Debug)]
struct Response {
    /// `None` without an HTTP response.
    code: Option<u16>,
    output: CommandOutput,
}

/// Sends a request from the test's own namespace.
fn get(url: &str, credential: &Credential) -> Response {
    let mut curl = Command::new("curl");
    // Only the server's decision about the client matters.
    curl.args([
        "-sS",
        "--insecure",
        "--http1.1",
        "--max-time",
        "30",
        "--noproxy",
        "*",
    ]);
    curl.args(["--write-out", "\n%{http_code}", url]);
    match credential {
        Credential::Nothing => {}
        Credential::Token(token) => {
            curl.args(["--header", &format!("Authorization: Bearer {token}")]);
        }
        Credential::Certificate(file) => {
            curl.args(["--cert", file]);
        }
    }

    let output: CommandOutput = curl.output().unwrap().into();
    let code = match output.out.lines().next_back().unwrap().parse::<u16>().unwrap() {
        0 => None,
        code => Some(code),
    };
    Response { code, output }
}

/// Only certificates of etcd's own CA open its ports.
pub(super) fn assert_etcd_is_closed(server: &Host) {
    let admin = certificate_in(server, ADMIN_KUBECONFIG);
    let node = certificate_in(server, NODE_KUBECONFIG);
    // Otherwise a file that curl cannot use would look like a refusal.
    for credential in [&admin, &node] {
        assert_code(&format!("{}/api", server.url()), credential, &[200]);
    }

    for (port, own) in [(CLIENT_PORT, "client"), (PEER_PORT, "peer")] {
        let url = format!("https://{}:{port}/version", server.address);
        assert_code(&url, &etcd_certificate(server, own), &[200]);

        for credential in [&admin, &node, &Credential::Nothing] {
            let response = get(&url, credential);
            assert!(
                response.code.is_none() && !response.output.is_unreachable(),
                "{url} with {credential:?}: {response:?}"
            );
        }

        let plain = get(
            &format!("http://{}:{port}/version", server.address),
            &Credential::Nothing,
        );
        assert!(
            plain.code != Some(200) && !plain.output.is_unreachable(),
            "{port} without TLS: {plain:?}"
        );
    }
}

/// Only the servers' token fetches etcd's CA, and only an administrator fetches that token.
pub(super) fn assert_ca_is_secret(server: &Host) {
    let ca_url = format!("{}{CA_PATH}", server.url());
    let token_url = format!("{}{TOKEN_PATH}", server.url());
    let response = get(&ca_url, &Credential::Token(server.servers_token()));
    assert!(response.output.out.contains("PRIVATE KEY"), "{response:?}");

    let admin = certificate_in(server, ADMIN_KUBECONFIG);
    assert_code(&token_url, &admin, &[200]);
    assert_code(&ca_url, &admin, &[403]);

    let others = [
        certificate_in(server, NODE_KUBECONFIG),
        Credential::Token(server.create_token(&["--role", "join"])),
        Credential::Token(server.create_token(&["--role", "node", "--node", "n9"])),
        Credential::Token(server.create_token(&["--role", "viewer"])),
    ];
    for url in [&ca_url, &token_url] {
        // With 401, the credential itself would be invalid.
        for credential in &others {
            assert_code(url, credential, &[403]);
        }
        assert_code(url, &Credential::Nothing, &[401, 403]);
    }
}

#[track_caller]
pub(super) fn assert_code(url: &str, credential: &Credential, expected: &[u16]) {
    let response = get(url, credential);
    assert!(
        response.code.is_some_and(|code| expected.contains(&code)),
        "{url} with {credential:?} does not return {expected:?}: {response:?}"
    );
}

fn certificate_in(server: &Host, kubeconfig: &str) -> Credential {
    let source = server.path(kubeconfig).display().to_string();
    let file = format!("{source}.pem");
    shell(&format!(
        "for part in $(awk '/client-(certificate|key)-data/ {{print $2}}' {source}); do
           echo $part | base64 -d
         done >{file}"
    ));
    Credential::Certificate(file)
}

fn etcd_certificate(server: &Host, name: &str) -> Credential {
    let tls = server.etcd.file("tls").display().to_string();
    let file = server.path(&format!("etcd-{name}.pem")).display().to_string();
    shell(&format!("cat {tls}/{name}.crt {tls}/{name}.key >{file}"));
    Credential::Certificate(file)
}
