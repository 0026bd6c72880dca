//! The layout of `-h`: one screen, without descriptions, examples and rarely used flags.
//!
//! With clap's `hide_short_help`, `--help` would use five lines per flag. A command line with `-h` therefore
//! gets its own parser, which differs only in its help.

use std::ffi::OsString;

use clap::{Arg, Command};

use super::help;

const COMMON_COMMANDS: &[&str] = &[
    "lab",
    "server",
    "agent",
    "token",
    "install",
    "upgrade",
    "uninstall",
    "status",
    "why",
    "check",
    "backup",
    "restore",
];

/// The flags that `-h` lists, in this order. A command without an entry lists all of its flags.
const COMMON_FLAGS: &[(&str, &str)] = &[
    (
        "server",
        "node-name node-ip tls-san cluster-init server token-file cluster-cidr service-node-port-range \
         overlay proxy-mode disable data-dir config",
    ),
    (
        "agent",
        "server token-file node-name node-ip iface overlay proxy-mode upstream-dns disable data-dir config \
         log-level",
    ),
    (
        "apiserver",
        "secure-port tls-san cluster-init server token-file cluster-cidr service-node-port-range data-dir \
         config",
    ),
    (
        "controller",
        "kubeconfig only node-load-balancer cluster-cidr config log-level",
    ),
    (
        "overlay",
        "kubeconfig node-name node-ip cluster-cidr overlay iface mtu config log-level",
    ),
    (
        "proxy",
        "kubeconfig node-name cluster-cidr proxy-mode cleanup config",
    ),
    (
        "dns",
        "kubeconfig cluster-dns cluster-domain upstream-dns dns-allow config log-level",
    ),
    (
        "announcer",
        "kubeconfig node-name announce-on load-balancer-class config log-level",
    ),
    (
        "ingress",
        "kubeconfig ingress-host-ports ingress-access-log config log-level",
    ),
    (
        "install",
        "with-kubelet restore bundle no-start ready-timeout dry-run",
    ),
    (
        "check",
        "quiet output with-kubelet with-etcd overlay proxy-mode cluster-cidr",
    ),
    ("cleanup", "dry-run data yes foreign force data-dir"),
    (
        "kubelet",
        "kubelet-config kubelet-path cri-socket data-dir config",
    ),
    ("manifest", "kubeconfig roles for image api-server"),
    ("lab up", "nodes containers dual-stack server-arg"),
];

/// Shorter texts for flags in [`COMMON_FLAGS`]. Each fits beside its flag in 80 columns.
const SUMMARIES: &[(&str, &str)] = &[
    ("cluster-cidr", "Pod address range"),
    ("cluster-init", "Create a cluster that servers can join"),
    ("config", "Configuration file"),
    ("data-dir", "Directory for persistent state"),
    ("disable", "Roles to disable, such as ingress"),
    ("iface", "Interface for traffic between nodes"),
    ("log-level", "error, warn, info, debug or trace"),
    ("node-ip", "IP address of this node"),
    ("node-name", "Name of this node"),
    ("overlay", "vxlan, direct, auto or wireguard"),
    ("proxy-mode", "nftables, ipvs or userspace"),
    ("secure-port", "Port of the API server"),
    ("server", "Join the cluster of this server"),
    ("service-node-port-range", "Node port range, such as 30000-32767"),
    ("tls-san", "Additional names in the API certificate"),
    ("token-file", "File with the token for joining"),
    ("upstream-dns", "DNS servers for external names"),
];

/// Shortens the help of all commands if the arguments contain `-h`.
pub(crate) fn apply(root: Command, args: &[OsString]) -> Command {
    if !args.iter().any(|arg| arg == "-h") {
        return root;
    }

    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\nCommon commands:\n{}\n{}\n\n\
         Run `svcnet --help` for all commands, and `svcnet COMMAND -h` for flags.",
        help::list_commands(&root, COMMON_COMMANDS),
        help::INSTALL_EXAMPLE
    );
    root.help_template(template)
        .mut_subcommands(|command| shorten(command, ""))
}

/// Shortens the help of a command and its subcommands. `prefix` has the names of its parents, as in `"lab "`.
fn shorten(mut command: Command, prefix: &str) -> Command {
    let path = format!("{prefix}{}", command.get_name());
    let mut rest = "the full help";
    if let Some(flags) = look_up(COMMON_FLAGS, &path) {
        command = command.mut_args(|arg| shorten_flag(arg, flags));
        rest = "all flags and their defaults";
    }

    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{{all-args}}\n\nRun `svcnet {path} --help` for {rest}."
    );
    command
        .help_template(template)
        .mut_subcommands(|child| shorten(child, &format!("{path} ")))
}

fn shorten_flag(arg: Arg, common_flags: &str) -> Arg {
    let Some(name) = arg.get_long() else {
        return arg;
    };
    let Some(position) = common_flags.split(' ').position(|flag| flag == name) else {
        return arg.hide(true);
    };

    let arg = match look_up(SUMMARIES, name) {
        Some(summary) => arg.help(summary).hide_default_value(true),
        None => arg,
    };
    arg.help_heading(None).display_order(position)
}

fn look_up(table: &[(&str, &'static str)], key: &str) -> Option<&'static str> {
    table
        .iter()
        .find(|(name, _)| *name == key)
        .map(|(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::error::ErrorKind;

    use super::*;
    use crate::cli::{build, command};

    /// The width at which clap wraps text when there is no terminal.
    const WIDTH: usize = 100;
    const HEIGHT: usize = 28;

    /// The visible commands by their full name, such as `svcnet lab up`.
    fn all_commands() -> BTreeMap<String, Command> {
        let mut commands = BTreeMap::new();
        let mut pending = vec![("svcnet".to_string(), command())];
        while let Some((path, command)) = pending.pop() {
            for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
                pending.push((format!("{path} {}", child.get_name()), child.clone()));
            }
            commands.insert(path, command);
        }
        commands
    }

    fn help_text(line: &str, width: usize) -> String {
        let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
        let error = apply(command(), &args)
            .term_width(width)
            .try_get_matches_from(&args)
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}");
        error.to_string()
    }

    /// Whether the flag has a row of its own. A mention in another flag's text is indented more deeply.
    fn lists(help: &str, flag: &str) -> bool {
        help.lines()
            .filter_map(|line| line.get("  -x, ".len()..)?.strip_prefix("--"))
            .any(|row| row.split([' ', '[', '=', '.']).next() == Some(flag))
    }

    #[test]
    fn short_help_fits_on_a_screen_and_points_to_the_full_help() {
        for path in all_commands().keys() {
            let help = help_text(&format!("{path} -h"), WIDTH);
            assert!(help.lines().count() <= HEIGHT, "{help}");

            let last_line = help.lines().last().unwrap();
            assert!(last_line.contains(&format!("`{path} --help`")), "{help}");
        }
    }

    #[test]
    fn the_main_commands_fit_on_a_small_terminal() {
        for line in ["svcnet -h", "svcnet server -h", "svcnet agent -h"] {
            let help = help_text(line, 80);
            assert!(help.lines().count() <= 24, "{help}");
        }
    }

    #[test]
    fn full_help_lists_every_visible_flag() {
        for (path, command) in all_commands() {
            for line in [
                format!("{path} --help"),
                path.replacen("svcnet", "svcnet help", 1),
            ] {
                let help = help_text(&line, WIDTH);
                let visible = command.get_arguments().filter(|arg| !arg.is_hide_set());
                for flag in visible.filter_map(Arg::get_long) {
                    assert!(lists(&help, flag), "{line}: {flag}");
                }
            }
        }
    }

    #[test]
    fn every_common_command_and_flag_exists() {
        let commands = all_commands();
        let is_in_build = |path: &str| build::IS_FULL || commands.contains_key(&format!("svcnet {path}"));

        let overview = help_text("svcnet -h", WIDTH);
        for name in COMMON_COMMANDS {
            assert_eq!(
                overview.contains(&format!("\n  {name} ")),
                is_in_build(name),
                "{name}"
            );
        }

        for (path, flags) in COMMON_FLAGS.iter().filter(|(path, _)| is_in_build(path)) {
            let help = help_text(&format!("svcnet {path} -h"), WIDTH);
            for flag in flags.split(' ') {
                assert!(lists(&help, flag), "{path}: {flag}");
            }
        }

        for (name, _) in SUMMARIES {
            let mut flags = COMMON_FLAGS.iter().flat_map(|(_, flags)| flags.split(' '));
            assert!(flags.any(|flag| flag == *name), "{name}");
        }
    }
}
