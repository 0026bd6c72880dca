//! Hints for users who bring the flags or the config.yaml of k3s.

use std::path::Path;

use svcnet_check::{Finding, Verdict};

enum Equivalent {
    /// The equivalent svcnet setting, and a note about its values.
    Setting(&'static str, &'static str),
    /// What to do instead.
    None(&'static str),
}

use Equivalent::Setting;

const SETTINGS: &[(&[&str], Equivalent)] = &[
    (&["service-cidr"], Setting("service-cluster-ip-range", "")),
    (
        &["flannel-backend"],
        Setting(
            "overlay",
            "vxlan, direct for host-gw, wireguard for wireguard-native; for none, disable the roles overlay \
             and cni",
        ),
    ),
    (&["flannel-iface"], Setting("iface", "")),
    (
        &["node-external-ip", "flannel-external-ip"],
        Setting(
            "wireguard-endpoint",
            "for a node behind NAT, with the overlay wireguard",
        ),
    ),
    (&["https-listen-port"], Setting("secure-port", "")),
    (&["advertise-address"], Setting("node-ip", "")),
    (&["write-kubeconfig"], Setting("kubeconfig-out", "")),
    (
        &["resolv-conf"],
        Setting("upstream-dns", "with the addresses of the name servers"),
    ),
    (
        &["disable-network-policy"],
        Setting("disable", "with the role policy"),
    ),
    (&["disable-kube-proxy"], Setting("disable", "with the role proxy")),
    (
        &["kube-proxy-arg"],
        Setting("proxy-mode", "or the ConfigMap kube-proxy in kube-system"),
    ),
    (&["container-runtime-endpoint"], Setting("cri-socket", "")),
    (&["debug"], Setting("log-level", "with the value debug")),
    (
        &["cluster-reset"],
        Equivalent::None("stop the server, and run `svcnet etcd reset`"),
    ),
    (
        &["cluster-reset-restore-path"],
        Equivalent::None("stop the server, and run `svcnet etcd reset --snapshot FILE`"),
    ),
    (
        &["etcd-arg"],
        Equivalent::None(
            "svcnet chooses the flags of its etcd; for others, run an external one (datastore-endpoint)",
        ),
    ),
    (
        &["etcd-expose-metrics"],
        Equivalent::None("remove it: `svcnet etcd members` and `svcnet status` report etcd's health"),
    ),
    (
        &["disable-etcd", "disable-apiserver"],
        Equivalent::None("remove it: every server runs the API and a member of etcd"),
    ),
    (&["etcd-snapshot-schedule-cron"], Setting("snapshot-schedule", "")),
    (&["etcd-snapshot-retention"], Setting("snapshot-retention", "")),
    (&["etcd-snapshot-dir"], Setting("snapshot-dir", "")),
    (
        &["etcd-disable-snapshots"],
        Setting("snapshot-schedule", "with the value off"),
    ),
    (
        &["etcd-snapshot-name", "etcd-snapshot-compress"],
        Equivalent::None("remove it: scheduled snapshots have a fixed name and format"),
    ),
    (
        &[
            "etcd-s3",
            "etcd-s3-bucket",
            "etcd-s3-endpoint",
            "etcd-s3-region",
            "etcd-s3-folder",
            "etcd-s3-access-key",
            "etcd-s3-secret-key",
        ],
        Equivalent::None("svcnet does not upload snapshots: copy the file of `svcnet backup`"),
    ),
    (
        &["system-default-registry"],
        Setting("private-registry", "with a mirror; svcnet itself pulls no images"),
    ),
    (
        &["disable-default-registry-endpoint", "embedded-registry"],
        Equivalent::None(
            "remove it: containerd tries the mirrors of registries.yaml, and then the registry itself",
        ),
    ),
    (
        &["snapshotter"],
        Equivalent::None("remove it: svcnet selects overlayfs, or native where that does not work"),
    ),
    (&["node-label"], Equivalent::None("use `kubectl label node`")),
    (&["node-taint"], Equivalent::None("use `kubectl taint node`")),
    (
        &["kubelet-arg"],
        Equivalent::None(
            "put the kubelet's settings in /etc/svcnet/kubelet.yaml: see `svcnet kubelet --help`",
        ),
    ),
    (
        &["agent-token", "agent-token-file"],
        Equivalent::None("each node gets its own token: `svcnet token create --role join --node NAME`"),
    ),
    (
        &["secrets-encryption"],
        Equivalent::None("remove it: Secrets are always encrypted"),
    ),
    (
        &["disable-cloud-controller", "disable-helm-controller"],
        Equivalent::None("remove it: svcnet has no such controller"),
    ),
    (
        &["disable-controller-manager"],
        Setting(
            "disable-autoscaler",
            "svcnet's other controllers cannot be replaced",
        ),
    ),
    (
        &[
            "kube-apiserver-arg",
            "kube-controller-manager-arg",
            "kube-scheduler-arg",
        ],
        Equivalent::None("svcnet does not run that program: `svcnet server --help` lists its own settings"),
    ),
];

/// Describes the replacement for a k3s setting. `prefix` precedes setting names: `--` for flags.
pub(crate) fn hint(name: &str, prefix: &str) -> Option<String> {
    let (_, equivalent) = SETTINGS.iter().find(|(names, _)| names.contains(&name))?;
    let advice = match equivalent {
        Setting(setting, "") => format!("use {prefix}{setting}"),
        Setting(setting, note) => format!("use {prefix}{setting} ({note})"),
        Equivalent::None(advice) => (*advice).to_string(),
    };
    Some(format!("this is a setting of k3s; {advice}"))
}

/// Describes the replacement for a component that k3s accepts in `--disable`, or that has its own flag.
pub(crate) fn component_hint(name: &str) -> Option<&'static str> {
    match name {
        "traefik" => Some("the equivalent of k3s's traefik is ingress"),
        "servicelb" => Some("the equivalent of k3s's servicelb is loadbalancer"),
        "coredns" => Some("the equivalent of k3s's coredns is dns"),
        "scheduler" => Some("use --disable-scheduler"),
        "autoscaler" => Some("use --disable-autoscaler"),
        "metrics-server" => Some("this is a component of k3s: remove it from the list"),
        _ => None,
    }
}

/// Reports files that are where k3s would read them, and that svcnet therefore ignores.
pub(crate) fn misplaced_files(data_dir: &Path) -> Vec<Finding> {
    let paths = [
        (data_dir.join("server/manifests"), data_dir.join("manifests")),
        (data_dir.join("agent/images"), data_dir.join("images")),
        (
            "/etc/rancher/k3s/registries.yaml".into(),
            "/etc/svcnet/registries.yaml".into(),
        ),
        (
            "/etc/svcnet/config.yaml.d".into(),
            "/etc/svcnet/config.yaml".into(),
        ),
    ];

    let mut findings = Vec::new();
    for (k3s_path, svcnet_path) in paths {
        if k3s_path.exists() {
            findings.push(Finding {
                what: "files for k3s".to_string(),
                verdict: Verdict::Optional,
                detail: format!(
                    "{} is ignored: svcnet reads {}",
                    k3s_path.display(),
                    svcnet_path.display()
                ),
            });
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_flag(command: &clap::Command, name: &str) -> bool {
        command.get_arguments().any(|arg| arg.get_long() == Some(name))
    }

    #[test]
    fn hints_lead_from_unknown_settings_to_existing_ones() {
        let command = crate::cli::command();
        let server = command.find_subcommand("server").unwrap();

        for (names, equivalent) in SETTINGS {
            assert!(!names.iter().any(|name| has_flag(server, name)), "{names:?}");
            if let Setting(setting, _) = equivalent {
                assert!(has_flag(server, setting), "{setting}");
            }
        }
    }
}
