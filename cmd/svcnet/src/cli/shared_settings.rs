//! The settings of a server that a further server takes over.

use std::ffi::OsString;
use std::path::Path;

use anyhow::Context as _;
use clap::builder::ValueParser;
use clap::parser::ValueSource;

use crate::settings::SettingSources;

/// The settings that decide how the cluster behaves, whichever server answers a request, leads the
/// controllers or receives a packet. The others describe a host: its name, addresses, interfaces, paths and
/// resources.
const SHARED: &[&str] = &[
    // The cluster
    "cluster-cidr",
    "service-cluster-ip-range",
    "cluster-dns",
    "cluster-domain",
    "disable",
    "disable-agent",
    "etcd-port",
    "etcd-peer-port",
    "snapshot-schedule",
    "snapshot-retention",
    // The API
    "secure-port",
    "api-address",
    "tls-san",
    "service-node-port-range",
    "cluster-signing-duration",
    "max-requests-inflight",
    "max-watches",
    "max-object-memory",
    "request-timeout",
    "audit-log-path",
    "audit-log-maxsize",
    "audit-log-maxbackup",
    "ingress-nodes",
    // The controllers
    "disable-scheduler",
    "disable-autoscaler",
    "node-load-balancer",
    "default-local-storage-path",
    "acme-email",
    "acme-wildcard",
    "acme-dns-domains",
    "acme-allow",
    "acme-server",
    // The network
    "overlay",
    "vxlan-port",
    "vxlan-vni",
    "wireguard-port",
    "proxy-mode",
    "scheduler",
    "strict-arp",
    "nodeport-addresses",
    "external-ip-range",
    "upstream-dns",
    "dns-allow",
    "mdns",
    "lan-zone",
    "load-balancer-class",
    "announcer-failure-timeout",
    // The ingress
    "ingress",
    "ingress-host-ports",
    "default-ssl-certificate",
    "default-backend-service",
    "publish-service",
    // The runtime
    "pause-image",
];

/// Shared settings that name a file, which the user must copy: it may hold secrets.
const SHARED_FILES: &[&str] = &[
    "acme-ca-file",
    "announcer-key-file",
    "private-registry",
    "upstream-dns-ca-file",
];

#[derive(Debug, Default)]
pub(super) struct SharedSettings {
    /// The settings that the user has set, each as `--NAME=VALUE`.
    pub(super) flags: Vec<String>,
    pub(super) files: Vec<String>,
    /// `--etcd-path`, which is not shared, but names the program that this server offers.
    pub(super) etcd_path: Option<String>,
}

impl SharedSettings {
    /// `args` is the command line of `svcnet server`.
    pub(super) fn read(sources: &SettingSources, args: &[OsString]) -> anyhow::Result<Self> {
        // Only the texts are needed. The real parsers would open files again.
        let command = super::command().mut_subcommand("server", |server| server.mut_args(accept_any_text));
        let server = command
            .find_subcommand("server")
            .context("the command is missing")?;
        let matches = sources.parse(command.clone(), args)?;
        let (_, matches) = matches.subcommand().context("the command is missing")?;

        let mut shared = Self::default();
        for arg in server
            .get_arguments()
            .filter(|arg| arg.get_action().takes_values())
        {
            let id = arg.get_id().as_str();
            let Some(name) = arg.get_long() else {
                continue;
            };
            let Some(value) = matches.get_raw(id).and_then(|mut values| values.next_back()) else {
                continue;
            };
            let value = value.to_string_lossy().into_owned();

            // `sources` does not know the aliases of flags.
            let is_set = sources.is_set(name) || matches.value_source(id) == Some(ValueSource::CommandLine);
            if is_set && (SHARED.contains(&name) || SHARED_FILES.contains(&name)) {
                shared.flags.push(format!("--{name}={value}"));
            }

            if SHARED_FILES.contains(&name) && Path::new(&value).exists() {
                shared.files.push(value);
            } else if name == "etcd-path" {
                shared.etcd_path = Some(value);
            }
        }

        Ok(shared)
    }
}

fn accept_any_text(arg: clap::Arg) -> clap::Arg {
    if arg.get_action().takes_values() {
        arg.value_parser(ValueParser::os_string())
    } else {
        arg
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{FileRequirement, setting_names};

    /// The settings of a host, and those with which it finds its datastore.
    const OWN: &str = "\
        config data-dir run-dir log-level log-format metrics-bind-address healthz-bind-address bind-address \
        kubeconfig-out snapshot-dir restart-grace-period drain-timeout cache-secrets-on-disk take-over \
        node-name node-ip iface iface-regex iface-can-reach mtu announce-on wireguard-endpoint \
        wireguard-relay fast-path fast-path-threshold fast-path-flows cni-conf-dir cni-bin-dir cri-socket \
        lab-pods ingress-access-log ingress-threads cluster-init server token token-file etcd-path \
        datastore-endpoint datastore-cafile datastore-certfile datastore-keyfile";

    #[test]
    fn every_setting_of_a_server_is_either_shared_or_its_own() {
        let mut listed: Vec<&str> = OWN.split(' ').collect();
        listed.extend(SHARED);
        listed.extend(SHARED_FILES);
        listed.sort_unstable();

        let mut settings = setting_names(&crate::cli::command(), "server");
        settings.sort_unstable();
        assert_eq!(settings, listed);
    }

    #[test]
    fn only_shared_settings_that_are_set_become_flags() {
        let line = "svcnet server --config /dev/null --node-name s1 --token secret --mdns --ipvs-scheduler \
                    rr --tls-san a.test,b.test --announcer-key-file /dev/null --private-registry \
                    /nonexistent";
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let sources =
            SettingSources::read(&args, &crate::cli::command(), FileRequirement::MustExist).unwrap();

        let mut shared = SharedSettings::read(&sources, &args).unwrap();
        shared.flags.sort_unstable();
        let expected = [
            "--announcer-key-file=/dev/null",
            "--mdns=true",
            "--private-registry=/nonexistent",
            "--scheduler=rr",
            "--tls-san=a.test,b.test",
        ];
        assert_eq!(shared.flags, expected);
        assert_eq!(shared.files, ["/dev/null"]);
    }
}
