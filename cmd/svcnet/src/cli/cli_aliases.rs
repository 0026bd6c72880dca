//! Tips for commands that users of kubectl, k3s, k3d and docker type out of habit.

use std::ffi::OsString;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

const SERVICE_TIP: &str = "systemctl restart svcnet-server (or svcnet-agent) keeps pods running; `svcnet stop` \
                           and `svcnet start` restart them too";
const KUBECTL_TIP: &str = "use kubectl itself: export KUBECONFIG=/etc/svcnet/kubeconfig.yaml";
const CTR_TIP: &str = "for svcnet's containerd: /opt/svcnet/runtime/current/ctr \
                       -a /run/svcnet-containerd/containerd.sock -n k8s.io";
const REMOVE_TIP: &str = "`svcnet uninstall` removes svcnet from this host, with its data and volumes; `svcnet cleanup` \
     only what it set up in the network";

/// The words after `svcnet`, without flags, and their tips.
const ALIASES: [(&str, &str); 20] = [
    (
        "logs",
        "journalctl -u svcnet-server (or svcnet-agent); in a lab: svcnet lab logs n1",
    ),
    ("kubectl", KUBECTL_TIP),
    ("get", KUBECTL_TIP),
    ("apply", KUBECTL_TIP),
    (
        "kubeconfig",
        "it is /etc/svcnet/kubeconfig.yaml; for a lab: svcnet lab kubeconfig",
    ),
    ("restart", SERVICE_TIP),
    ("reset", REMOVE_TIP),
    (
        "etcd-snapshot",
        "svcnet store snapshot FILE, or svcnet backup FILE",
    ),
    ("ctr", CTR_TIP),
    ("crictl", CTR_TIP),
    ("up", "svcnet lab up"),
    ("down", "svcnet lab down"),
    ("ps", "svcnet lab list, or svcnet status"),
    ("exec", "svcnet lab exec MEMBER COMMAND"),
    (
        "node",
        "kubectl get nodes; for the nodes of a lab: svcnet lab node",
    ),
    (
        "lab start",
        "`svcnet lab up` creates a lab; `svcnet lab node start NODE` starts a stopped node",
    ),
    (
        "lab stop",
        "`svcnet lab down` removes a lab; `svcnet lab node stop NODE` stops a node",
    ),
    ("lab pod list", "svcnet lab list"),
    ("lab run", "svcnet lab pod run NAME --node NODE"),
    ("dashboard", "svcnet ui; for a lab: svcnet lab ui"),
];

/// Replaces the suggestions for an unknown command by svcnet's equivalent, if it is known.
pub(crate) fn add_tip(mut error: clap::Error, args: &[OsString]) -> clap::Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };

    let mut command_path: Vec<&str> = args
        .iter()
        .skip(1)
        .filter_map(|arg| arg.to_str())
        .take_while(|word| word != unknown)
        .filter(|word| !word.starts_with('-'))
        .collect();
    command_path.push(unknown);
    let command_path = command_path.join(" ");

    if let Some((_, tip)) = ALIASES.iter().find(|(alias, _)| *alias == command_path) {
        error.remove(ContextKind::SuggestedSubcommand);
        let tip = ContextValue::StyledStrs(vec![StyledStr::from(*tip)]);
        error.insert(ContextKind::Suggested, tip);
    }

    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_alias_is_an_unknown_command_with_a_tip() {
        for (alias, tip) in ALIASES {
            // The core build accepts anything after `lab`, and then reports that it lacks the command.
            if alias.starts_with("lab ") && !crate::cli::build::IS_FULL {
                continue;
            }

            let args: Vec<OsString> = ["svcnet"]
                .into_iter()
                .chain(alias.split(' '))
                .map(Into::into)
                .collect();
            let error = crate::cli::command().try_get_matches_from(&args).unwrap_err();
            let text = add_tip(error, &args).to_string();

            assert!(text.contains(&format!("tip: {tip}")), "{alias}: {text}");
            assert!(!text.contains("similar"), "{alias}: {text}");
        }
    }
}
