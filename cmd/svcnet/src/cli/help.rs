//! The layout of `--help`: commands in groups, and flags in a compact table.

use clap::{Arg, ArgAction, Command};

use super::build;

pub(super) const ABOUT: &str = if build::IS_FULL {
    "Kubernetes in one binary: API server, workloads, pod network, Services, DNS,\n\
     load balancer and ingress"
} else {
    "Kubernetes networking in one binary: API server, pod network, Services, DNS\n\
     and load balancer (core build)"
};

/// A heading of the main help. clap cannot group subcommands.
struct Group {
    heading: &'static str,
    /// The name and the summary of each command.
    commands: &'static [(&'static str, &'static str)],
}

const GROUPS: &[Group] = &[
    Group {
        heading: "Run a cluster",
        commands: &[
            ("lab", "Run a test cluster in network namespaces on this machine"),
            ("server", "Run the API server, the controllers and an agent"),
            ("agent", "Join a cluster and run this node's network"),
            ("token", "Manage tokens for joining nodes and for API clients"),
        ],
    },
    Group {
        heading: "Install",
        commands: &[
            ("install", "Install svcnet as a service, or change its settings"),
            ("upgrade", "Install the server's version, or another binary"),
            ("stop", "Stop svcnet and its pods, and keep the data"),
            ("start", "Start svcnet and its pods again"),
            ("uninstall", "Remove svcnet from this host"),
            ("bundle", "Download the node runtime for hosts without internet"),
        ],
    },
    Group {
        heading: "Troubleshoot",
        commands: &[
            ("status", "Show the health of this host and the cluster"),
            ("why", "Explain why a connection works or fails"),
            ("ui", "Open the network dashboard in a browser"),
            ("test", "Test every kind of connection in a running cluster"),
            ("check", "Check whether svcnet can run on this host"),
            (
                "proxy services",
                "Show a node's frontends, endpoints and connections",
            ),
            ("policy audit", "Show what NetworkPolicies would deny"),
            ("ingress log", "Follow the access log of the ingress"),
            ("ingress report", "Check manifests written for ingress-nginx"),
        ],
    },
    Group {
        heading: "Administer",
        commands: &[
            ("config", "Write or validate the configuration file"),
            ("ports", "List the ports of this node, or release a reserved one"),
            ("backup", "Save this host's cluster to one file"),
            ("restore", "Restore a backup to a host without a cluster"),
            ("store", "Snapshot, restore and check a server's store"),
            (
                "etcd",
                "List, remove and recover the members of the servers' etcd",
            ),
            ("volume", "List, restore, adopt and purge local volumes"),
            (
                "start-empty",
                "Continue without a lost data, volume or snapshot directory",
            ),
            ("vpn", "Connect laptops and phones to the cluster with WireGuard"),
            (
                "manifest",
                "Print a manifest that installs svcnet in another Kubernetes",
            ),
            ("kubelet", "Run Kubernetes' kubelet on this host"),
            ("containerd", "Run the containerd that svcnet has installed"),
            ("pod", "Run a process as a pod"),
            ("wait", "Wait until svcnet on this host is ready"),
            (
                "stop-keeper",
                "Stop the background process that serves during restarts",
            ),
            ("cleanup", "Remove svcnet's network configuration from this host"),
        ],
    },
    Group {
        heading: "Run a single role",
        commands: &[
            ("apiserver", "Run only the API server"),
            ("controller", "Run only the controllers"),
            ("overlay", "Run only the pod network between nodes"),
            ("proxy", "Run only the Service proxy, or inspect it"),
            ("dns", "Run only the cluster DNS"),
            ("announcer", "Run only the announcer of LoadBalancer addresses"),
            ("ingress", "Run only the ingress"),
            ("cni", "Run as the CNI plugin of a container runtime"),
        ],
    },
    Group {
        heading: "Other",
        commands: &[
            ("completion", "Print a shell completion script"),
            ("version", "Print the version and the build (also -V, --version)"),
        ],
    },
];

const LAB_EXAMPLE: &str = "\
Try it on this machine, without installing it or changing the host's network:
  svcnet lab up
  svcnet lab exec n1 -- kubectl get nodes

";

pub(super) const INSTALL_EXAMPLE: &str = "\
Create a cluster on real hosts:
  svcnet install server --with-kubelet
  svcnet token create --role join --node n2   # prints the command to run on n2";

const FOOTER: &str = "Run `svcnet COMMAND -h` for its common flags, or `--help` for all of them.";

const SETTINGS_NOTE: &str = "\
Each setting can also be given in the environment (--data-dir is
SVCNET_DATA_DIR) or in the configuration file (data-dir: /var/lib/svcnet).
Flags override the environment, which overrides the file.";

pub(super) fn format(root: Command) -> Command {
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{INSTALL_EXAMPLE}\n\n{FOOTER}\n",
        overview(&root)
    );
    // Every command accepts this flag, but only the overview lists it.
    let version = Arg::new("version")
        .short('V')
        .long("version")
        .action(ArgAction::Version)
        .global(true)
        .hide(true);

    root.help_template(template)
        .disable_version_flag(true)
        .arg(version)
        .mut_subcommands(|command| compact(with_settings_note(hide_unused_flags(command))))
}

/// Lists the commands of this build, and names those that it lacks.
fn overview(root: &Command) -> String {
    let mut text = String::new();
    let mut missing = Vec::new();
    for Group { heading, commands } in GROUPS {
        text += &format!("{heading}:\n");
        for (name, summary) in *commands {
            if is_in_build(root, name) {
                text += &format!("  {name:<16}{summary}\n");
            } else if !name.contains(' ') {
                missing.push(*name);
            }
        }
        text += "\n";
    }

    if build::IS_FULL {
        text + LAB_EXAMPLE
    } else {
        format!("{text}Only in the full build: {}\n\n", missing.join(", "))
    }
}

/// Lists those of the named commands that this build has, without headings.
pub(super) fn list_commands(root: &Command, names: &[&str]) -> String {
    let mut text = String::new();
    for (name, summary) in GROUPS.iter().flat_map(|group| group.commands) {
        if names.contains(name) && is_in_build(root, name) {
            text += &format!("  {name:<12}{summary}\n");
        }
    }
    text
}

fn is_in_build(root: &Command, name: &str) -> bool {
    let command = name.split(' ').next().and_then(|name| root.find_subcommand(name));
    command.is_some_and(|command| !command.is_hide_set())
}

/// Hides flags that a command accepts but that rarely or never affect it.
fn hide_unused_flags(command: Command) -> Command {
    let name = command.get_name().to_string();
    command.mut_args(|arg| {
        let is_unused = match name.as_str() {
            // These only apply when no agent reports its own settings.
            "why" => matches!(arg.get_help_heading(), Some("Cluster" | "Node")),
            "server" | "agent" => arg.get_long().is_some_and(build::is_unsupported),
            _ => false,
        };
        if is_unused { arg.hide(true) } else { arg }
    })
}

/// Explains once, instead of at each flag, where else settings come from.
fn with_settings_note(command: Command) -> Command {
    if !crate::settings::accepts_settings(&command) {
        return command;
    }

    let text = match command.get_after_help() {
        Some(examples) => format!("{examples}\n\n{SETTINGS_NOTE}"),
        None => SETTINGS_NOTE.to_string(),
    };
    command.after_help(text)
}

/// Prints the description above the compact flag table. With a `long_about`, clap would use five lines per
/// flag.
fn compact(command: Command) -> Command {
    let command = command.mut_subcommands(compact);
    let Some(description) = command.get_long_about().cloned() else {
        return command;
    };
    command
        .long_about(None)
        .before_help(description)
        .help_template("{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}")
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use svcnet_check::settings::Property;

    use super::*;
    use crate::cli::command;

    /// The width at which clap wraps text when there is no terminal.
    const WIDTH: usize = 100;

    fn has_flag(root: &Command, role: &str, flag: &str) -> bool {
        let mut arguments = root.find_subcommand(role).unwrap().get_arguments();
        arguments.any(|arg| arg.get_long() == Some(flag))
    }

    #[test]
    fn the_overview_lists_exactly_the_visible_commands() {
        let root = command();
        let listed: Vec<&str> = GROUPS
            .iter()
            .flat_map(|group| group.commands)
            .map(|(name, _)| *name)
            .collect();

        for visible in root.get_subcommands().filter(|command| !command.is_hide_set()) {
            let is_listed = listed
                .iter()
                .any(|name| name.split(' ').next() == Some(visible.get_name()));
            assert!(is_listed, "{}", visible.get_name());
        }

        for name in listed {
            let found = name
                .split(' ')
                .try_fold(&root, |parent, word| parent.find_subcommand(word));
            assert!(found.is_some() || !build::IS_FULL, "{name}");
        }
    }

    #[test]
    fn examples_do_not_wrap() {
        let mut pending = vec![command()];
        while let Some(command) = pending.pop() {
            let examples = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            for line in examples.lines() {
                assert!(line.chars().count() <= WIDTH, "{}: {line}", command.get_name());
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn subcommands_accept_the_version_flag_without_listing_it() {
        for flag in ["-V", "--version"] {
            let error = command()
                .try_get_matches_from(["svcnet", "token", "list", flag])
                .unwrap_err();
            assert_eq!(error.kind(), ErrorKind::DisplayVersion);
        }

        let help = command()
            .try_get_matches_from(["svcnet", "why", "--help"])
            .unwrap_err()
            .to_string();
        assert!(
            help.contains("--probe") && help.contains("Queries the agents"),
            "{help}"
        );
        for flag in ["--version", "--cluster-cidr", "--metrics-bind-address"] {
            assert!(!help.contains(flag), "{help}");
        }
    }

    /// The core build rejects a configuration file with a key that none of its commands has.
    #[test]
    fn both_builds_know_the_settings_that_the_core_build_ignores() {
        let root = command();
        let ingress_flags = root
            .find_subcommand("ingress")
            .unwrap()
            .get_arguments()
            .filter_map(Arg::get_long);

        for flag in ingress_flags {
            assert!(has_flag(&root, "agent", flag), "{flag}");
        }
        for flag in Property::FullBuild.settings() {
            assert!(
                has_flag(&root, "agent", flag) || has_flag(&root, "server", flag),
                "{flag}"
            );
        }
    }
}
