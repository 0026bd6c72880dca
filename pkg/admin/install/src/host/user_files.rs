//! Files for the administrator's convenience: shell completion, and root's kubeconfig. svcnet works without
//! them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use serde_json::Value;
use svcnet_files::{PRIVATE, READABLE, search_path};
use svcnet_model::wellknown::API_PORT;

use super::disk::DesiredFile;
use super::settings::Settings;

pub(crate) const KUBE_DIR: &str = "/root/.kube";
pub(crate) const KUBECONFIG: &str = "/root/.kube/config";

/// A file with which a shell gets its candidates from svcnet itself.
pub(crate) struct Completion {
    shell: &'static str,
    pub(crate) path: &'static str,
    script: &'static str,
}

pub(crate) const COMPLETIONS: [Completion; 3] = [
    Completion {
        shell: "bash",
        path: "/usr/local/share/bash-completion/completions/svcnet",
        script: "source <(svcnet completion bash)\n",
    },
    Completion {
        shell: "zsh",
        path: "/usr/local/share/zsh/site-functions/_svcnet",
        script: "#compdef svcnet\nsource <(svcnet completion zsh)\n",
    },
    Completion {
        shell: "fish",
        path: "/usr/local/share/fish/vendor_completions.d/svcnet.fish",
        script: "svcnet completion fish | source\n",
    },
];

/// The completion files for the shells of this host.
pub(crate) fn completion_files() -> Vec<DesiredFile> {
    COMPLETIONS
        .iter()
        .filter(|completion| has_program(completion.shell))
        .map(|completion| DesiredFile::new(completion.path, completion.script, READABLE))
        .collect()
}

pub(crate) fn has_program(name: &str) -> bool {
    search_path::candidates(name).iter().any(|file| file.is_file())
}

/// Root's default kubeconfig on a server.
///
/// It refers to the server's certificate files, which are renewed in place. A copy of the admin kubeconfig
/// would expire, and a link to it would lose the user's own contexts whenever the server rewrites it.
pub(crate) fn kubeconfig(settings: &Settings) -> DesiredFile {
    let port = settings.get("secure-port").and_then(|port| port.parse().ok());
    let server = SocketAddr::new(local_address(settings), port.unwrap_or(API_PORT));
    let pki = settings.data_dir().join("pki");

    let text = format!(
        "# Written by svcnet install. For another machine, copy svcnet's admin kubeconfig instead.
apiVersion: v1
kind: Config
current-context: svcnet
clusters:
- name: svcnet
  cluster:
    server: https://{server}
    certificate-authority: {}
contexts:
- name: svcnet
  context:
    cluster: svcnet
    user: svcnet
users:
- name: svcnet
  user:
    client-certificate: {}
    client-key: {}
",
        quoted(&pki.join("ca.crt")),
        quoted(&pki.join("admin.crt")),
        quoted(&pki.join("admin.key")),
    );
    DesiredFile::new(KUBECONFIG, text, PRIVATE)
}

/// An address at which the server listens.
fn local_address(settings: &Settings) -> IpAddr {
    let bound = settings.get("bind-address").unwrap_or_default();
    let first = bound.split(',').next().unwrap_or_default();
    match first.trim().parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => address,
        _ => Ipv4Addr::LOCALHOST.into(),
    }
}

/// Quotes a path for YAML, as a JSON string, which is valid YAML too.
fn quoted(path: &Path) -> Value {
    Value::from(path.to_string_lossy())
}
