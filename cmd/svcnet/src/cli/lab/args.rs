//! The command line of `svcnet lab`.

use std::ffi::OsString;

use clap::{Subcommand, ValueEnum};
use svcnet_lab::names::{LabName, Member, NodeId, PodName, SiteName};
use svcnet_lab::site::Site;

use crate::cli::completion;
use crate::cli::pod::PodFlags;

/// Run Kubernetes clusters in network namespaces on this machine
///
/// A lab has the nodes n1, n2, … (n1 runs the server) and a host `client`, which is on the same layer-2
/// network but outside the cluster. They share the network 172.30.0.0/24 (n1 is .11, n2 is .12, client is
/// .100), which is isolated from the host's own.
///
/// By default, pods run as processes and svcnet emulates their images, so no container engine is needed.
/// `svcnet lab up --containers` runs real images. Several labs can run at once, each with its own --lab NAME.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  svcnet lab up
  svcnet lab exec n1 kubectl create deployment web --image=nginx
  svcnet lab exec n1 kubectl exec deploy/web -- curl -sk https://kubernetes.default/version
  svcnet lab image add shop/api:1.2 -- ./my-program --port 8080
  svcnet lab pod run web1 --node n2 --label app=nginx --container-port 80
  svcnet lab node cut n2        # unplug its cable …
  svcnet lab node heal n2       # … and plug it back in
  svcnet lab down")]
pub(crate) struct Args {
    /// Name of the lab [default: SVCNET_LAB, which `lab exec` sets, else lab]
    #[arg(long = "lab", alias = "name", global = true, value_name = "LAB", add = completion::labs())]
    pub(super) lab: Option<LabName>,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a lab and wait until it is ready
    #[command(alias = "create")]
    Up(UpArgs),
    /// Remove a lab: its processes, namespaces and files
    #[command(aliases = ["delete", "rm"])]
    Down {
        /// Name of the lab, as with --lab
        #[arg(value_name = "LAB", add = completion::labs())]
        name: Option<LabName>,
        /// Remove all labs
        #[arg(long, short, conflicts_with = "name")]
        all: bool,
    },
    /// List labs and their members
    #[command(aliases = ["ls", "ps", "status"])]
    List(ListArgs),
    /// Run a command in a node, a pod, client or lan (the layer-2 segment)
    ///
    /// Inside the member, `svcnet` is the lab's own binary.
    Exec(ExecArgs),
    /// Run and remove pods
    #[command(subcommand)]
    Pod(PodCommand),
    /// Choose what pods run in place of an image
    #[command(subcommand)]
    Image(ImageCommand),
    /// Stop and start nodes, disconnect and reconnect their cables
    #[command(subcommand)]
    Node(NodeCommand),
    /// Change the NAT routers of sites
    #[command(subcommand)]
    Site(SiteCommand),
    /// Show the log of a node or a pod
    Logs(LogsArgs),
    /// Print the URL of the lab's dashboard, for a browser on this machine
    ///
    /// This is the dashboard of `svcnet ui`. It is served on loopback until the lab is removed.
    Ui,
    /// Print a kubeconfig for kubectl, k9s and other clients on this machine
    ///
    /// It points to a loopback port that is forwarded to the lab's API server until the lab is removed.
    #[command(after_help = "\
Example:
  svcnet lab kubeconfig > lab.yaml
  KUBECONFIG=lab.yaml k9s")]
    Kubeconfig,
    /// Serve the dashboard and relay connections to the API; started by `lab ui` and `lab kubeconfig`
    #[command(hide = true)]
    Relay,
}

#[derive(Debug, clap::Args)]
pub(super) struct UpArgs {
    /// Name of the lab, as with --lab
    #[arg(value_name = "LAB")]
    pub(super) name: Option<LabName>,
    /// Number of nodes, excluding those in sites [default: 3, or 1 with sites]
    #[arg(long, short, value_name = "COUNT")]
    pub(super) nodes: Option<u32>,
    /// Add nodes behind NAT, as in --site home=2, and use WireGuard between all nodes. With `,strict` the NAT
    /// is symmetric, so nodes of other sites need a relay; can be repeated
    #[arg(long, value_name = "NAME=NODES[,strict]")]
    pub(super) site: Vec<Site>,
    /// Add IPv6 addresses for nodes, pods and Services (nodes are in fd00:172:30::/64: n1 is ::11, client
    /// ::100)
    #[arg(long)]
    pub(super) dual_stack: bool,
    /// Run a BGP router on `client` (172.30.0.100, AS 64501), which needs BIRD on this machine
    #[arg(long)]
    pub(super) bgp: bool,
    /// Run real images instead of stand-ins; podman or containerd on this machine pulls and stores them
    #[arg(long, value_enum, value_name = "ENGINE", num_args = 0..=1, require_equals = true,
          default_missing_value = "auto")]
    pub(super) containers: Option<Containers>,
    /// Extra argument for `svcnet server` on n1, as in --server-arg=--service-node-port-range=30000-40000;
    /// can be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub(super) server_arg: Vec<String>,
    /// Extra argument for `svcnet agent` on the other nodes, and for the agent inside the server; can be
    /// repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub(super) agent_arg: Vec<String>,
    /// Keep a lab that fails to start, for inspection
    #[arg(long)]
    pub(super) keep: bool,
    /// Only print what would be created
    #[arg(long)]
    pub(super) dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Containers {
    Auto,
    Podman,
    Containerd,
}

#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    /// List only this lab, as with --lab
    #[arg(value_name = "LAB", add = completion::labs())]
    pub(super) name: Option<LabName>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Table)]
    pub(super) output: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    #[value(alias = "wide")]
    Table,
    Json,
}

#[derive(Debug, clap::Args)]
#[command(override_usage = "svcnet lab exec [--lab LAB] MEMBER [COMMAND [ARGUMENT]...]")]
pub(super) struct ExecArgs {
    /// Ignored, for compatibility with docker and kubectl: the command always inherits the terminal
    #[arg(short = 'i', hide = true)]
    pub(super) _interactive: bool,
    #[arg(short = 't', hide = true)]
    pub(super) _tty: bool,
    /// n1, n2, …, client, lan, or the name of a site or a pod
    #[arg(add = completion::members())]
    pub(super) member: Member,
    /// Program and arguments, with or without `--` before them; KUBECONFIG is set [default: your shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
pub(super) enum PodCommand {
    /// Run a pod and wait until it is ready
    Run(PodRunArgs),
    /// Remove a pod: its object, its process and its namespace
    #[command(alias = "delete")]
    Rm {
        /// Name of the pod
        #[arg(add = completion::pods())]
        pod: PodName,
    },
}

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "svcnet lab pod run [--lab LAB] POD --node NODE [OPTIONS] [-- COMMAND [ARGUMENT]...]"
)]
pub(super) struct PodRunArgs {
    /// Name of the pod
    pub(super) pod: PodName,
    /// Node to run it on
    #[arg(long, add = completion::nodes())]
    pub(super) node: NodeId,
    #[command(flatten)]
    pub(super) flags: PodFlags,
    /// Return as soon as the pod has an address
    #[arg(long)]
    pub(super) no_wait: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum ImageCommand {
    /// Run a program from this machine in place of an image
    ///
    /// The program's directory, and the directories of files among its arguments, are mounted read-only into
    /// the pods. Without a tag, IMAGE matches all tags. Running pods with this image are replaced if a
    /// controller, such as a Deployment, recreates them.
    #[command(
        override_usage = "svcnet lab image add [--lab LAB] IMAGE -- PROGRAM [ARGUMENT]...",
        after_help = "\
Example:
  svcnet lab image add shop/api:1.2 -- ./my-program --port 8080"
    )]
    Add {
        /// Name of the image, as in manifests
        image: String,
        /// Program and arguments, with or without `--` before them
        #[arg(trailing_var_arg = true, required = true, value_name = "PROGRAM")]
        command: Vec<String>,
    },
    /// List the images that were added
    #[command(alias = "ls")]
    List,
    /// Remove an image that was added
    #[command(alias = "delete")]
    Rm {
        /// Name of the image
        image: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum NodeCommand {
    /// Stop a node's processes and pods
    Stop {
        /// Name of the node
        #[arg(add = completion::nodes())]
        node: NodeId,
        /// TERM shuts down gracefully and kills what does not exit; KILL simulates a power failure
        #[arg(long, value_enum, default_value_t = StopSignal::Term)]
        signal: StopSignal,
        /// Stop only the agent (and the server), not the pods
        #[arg(long)]
        keep_pods: bool,
    },
    /// Restart a node's processes and the pods that were stopped with it
    Start {
        /// Name of the node
        #[arg(add = completion::nodes())]
        node: NodeId,
        /// Extra argument for `svcnet server`, if it runs on the node; can be repeated
        #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
        server_arg: Vec<String>,
        /// Extra argument for `svcnet agent`; can be repeated
        #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
        agent_arg: Vec<String>,
        /// Do not wait until the node is ready
        #[arg(long)]
        no_wait: bool,
    },
    /// Stop a node's processes and pods, and start them again
    Restart {
        /// Name of the node
        #[arg(add = completion::nodes())]
        node: NodeId,
    },
    /// Disconnect the cable of a node, a site's router or `client`
    Cut {
        /// Name of a node or a site, or client
        #[arg(add = completion::members())]
        member: Member,
    },
    /// Reconnect the cable of a node, a site's router or `client`
    Heal {
        /// Name of a node or a site, or client
        #[arg(add = completion::members())]
        member: Member,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum SiteCommand {
    /// Give a site's router a new external address, as an ISP does; this drops its NAT mappings
    Renumber {
        /// Name of the site
        site: SiteName,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "UPPER")]
pub(super) enum StopSignal {
    Term,
    Kill,
}

#[derive(Debug, clap::Args)]
#[command(override_usage = "svcnet lab logs [--lab LAB] MEMBER [OPTIONS]")]
pub(super) struct LogsArgs {
    /// A node or a pod
    #[arg(add = completion::members())]
    pub(super) member: Member,
    /// Keep printing new lines
    #[arg(long, short)]
    pub(super) follow: bool,
    /// Print only the last lines
    #[arg(long, short = 'n', alias = "lines", value_name = "LINES")]
    pub(super) tail: Option<usize>,
}

impl Args {
    pub(crate) fn is_relay(&self) -> bool {
        matches!(self.command, Command::Relay)
    }
}

impl Command {
    /// Whether the command only reads files that every user can read.
    pub(super) fn works_without_root(&self) -> bool {
        matches!(
            self,
            Self::List(_) | Self::Logs(_) | Self::Up(UpArgs { dry_run: true, .. })
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;

    fn parse_args(line: &str) -> Args {
        let cli = Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
        match cli.command {
            crate::cli::Command::Full(crate::cli::build::Command::Lab(args)) => args,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn a_command_needs_no_dashes() {
        for line in [
            "svcnet lab exec --lab tour web1 curl -s http://nginx/",
            "svcnet lab exec --lab tour web1 -- curl -s http://nginx/",
            "svcnet lab exec --name tour web1 -- curl -s http://nginx/",
            "svcnet lab exec web1 --name tour -- curl -s http://nginx/",
            "svcnet lab --name tour exec -it web1 curl -s http://nginx/",
        ] {
            let args = parse_args(line);
            assert_eq!(
                args.lab.map(|lab| lab.to_string()).as_deref(),
                Some("tour"),
                "{line}"
            );

            let Command::Exec(exec) = args.command else {
                panic!("{line}");
            };
            assert_eq!(exec.command, ["curl", "-s", "http://nginx/"], "{line}");
        }

        // Flags after the command belong to it.
        let Command::Exec(exec) = parse_args("svcnet lab exec n1 kubectl get pods --name x -i").command
        else {
            panic!("not exec");
        };
        assert_eq!(exec.command, ["kubectl", "get", "pods", "--name", "x", "-i"]);
    }
}
