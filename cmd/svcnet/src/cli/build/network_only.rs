//! The core build: each item of `full.rs` either does nothing or reports that it needs the full build.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::future::BoxFuture;
use http::StatusCode;
use svcnet_api::{Kind, gateway};
use svcnet_apiserver::ApiServer;
use svcnet_controller::Options;
use svcnet_policy::userspace::Evaluator;
use svcnet_runtime::Context;
use svcnet_why::gather::ClientHost;

use super::{needs_full_build, require_full};
use crate::cli::acme::AcmeFlags;
use crate::cli::agent::Agent;
use crate::cli::ingress_flags::IngressFlags;
use crate::cli::lan::ControllerFlags;
use crate::cli::local_agent::{InspectFlags, Output};
use crate::process::Process;
use crate::settings::{ConfigError, Problems, SettingSources};

pub(crate) type LabName = String;

pub(in crate::cli) fn add_workloads(_: &mut Options, _: &ControllerFlags) {}

/// The commands that only the full build has.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    Ingress(AnyArgs),
    Pod(AnyArgs),
    Lab(AnyArgs),
    Manifest(AnyArgs),
    Ui(AnyArgs),
    Test(AnyArgs),
}

/// This command needs the full build of svcnet
#[derive(Debug, clap::Args)]
#[command(hide = true, disable_help_flag = true)]
pub(crate) struct AnyArgs {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<OsString>,
}

impl Command {
    pub(in crate::cli) fn run(self, _: &SettingSources) -> anyhow::Result<ExitCode> {
        let name = match self {
            Self::Ingress(_) => "ingress",
            Self::Pod(_) => "pod",
            Self::Lab(_) => "lab",
            Self::Manifest(_) => "manifest",
            Self::Ui(_) => "ui",
            Self::Test(_) => "test",
        };
        Err(ConfigError(vec![needs_full_build(&format!("`svcnet {name}`"))]).into())
    }

    pub(in crate::cli) fn exits_on_broken_pipe(&self) -> bool {
        false
    }
}

pub(crate) fn run_helper(_: &[OsString]) -> Option<ExitCode> {
    None
}

/// Makes the API server report what this build lacks.
pub(in crate::cli) fn extend_api(server: ApiServer) -> ApiServer {
    server
        .with_dashboard(dashboard_not_found)
        .with_kind_warning(missing_controller_warning)
        .without_volume_controllers()
}

fn dashboard_not_found(_: kube::Client, _: String, _: Request) -> BoxFuture<'static, Response> {
    Box::pin(async { (StatusCode::NOT_FOUND, needs_full_build("the dashboard")).into_response() })
}

fn missing_controller_warning(kind: &Kind) -> Option<String> {
    let is_unhandled = matches!(
        (kind.group, kind.plural),
        (
            "apps",
            "deployments" | "replicasets" | "statefulsets" | "daemonsets"
        ) | ("batch" | "autoscaling" | gateway::GROUP, _)
            | ("", "replicationcontrollers" | "persistentvolumeclaims")
            | ("policy", "poddisruptionbudgets")
            | ("networking.k8s.io", "ingresses")
    );
    if !is_unhandled {
        return None;
    }

    Some(format!(
        "this server runs the core build of svcnet, which has no controller for {}: the object is stored, \
         but only the full build acts on it",
        kind.plural
    ))
}

pub(in crate::cli) fn add_acme(_: &mut Options, _: &AcmeFlags, _: &mut Problems<'_>) {}

pub(in crate::cli) fn publish_ingress_status(_: &mut Process, _: &Context, _: &IngressFlags) {}

pub(in crate::cli) fn start_ingress(
    _: &Agent<'_>,
    _: &mut Process,
    _: &Context,
    _: Option<Evaluator>,
    _: svcnet_ports::Arbiter,
) -> anyhow::Result<()> {
    Ok(require_full("the role ingress")?)
}

pub(in crate::cli) fn start_lab_pods(_: &Agent<'_>, _: &mut Process, _: &Context) {}

pub(in crate::cli) fn serve_process_pods(_: &Agent<'_>, _: &mut Process, _: &Context) {}

pub(in crate::cli) fn serve_dashboard_data(_: &Process) {}

pub(in crate::cli) fn watch_status(_: &InspectFlags, _: Output, _: &Path) -> anyhow::Result<()> {
    Ok(require_full("`svcnet status --watch`")?)
}

pub(in crate::cli) fn lab_client(_: &str, _: &Path) -> Option<ClientHost> {
    None
}

pub(in crate::cli) fn no_cluster_message() -> String {
    "svcnet is not running on this host, which has not joined a cluster. `svcnet server` starts a cluster"
        .to_string()
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;
    use svcnet_api::registry::by_kind;

    use super::*;
    use crate::cli::{Cli, command};

    #[test]
    fn a_missing_command_names_the_build_whatever_its_arguments() {
        for line in [
            "lab",
            "lab --help",
            "lab up --nodes 2",
            "pod run a -- b",
            "ui --port 1",
            "ingress log -o json",
        ] {
            let words = ["svcnet"].into_iter().chain(line.split(' '));
            let cli = Cli::from_arg_matches(&command().try_get_matches_from(words).unwrap()).unwrap();
            let error = cli
                .command
                .run(&SettingSources::default())
                .unwrap_err()
                .to_string();

            let name = line.split(' ').next().unwrap();
            assert!(
                error.starts_with(&format!("`svcnet {name}` is not part of the core build")),
                "{error}"
            );
        }
    }

    #[test]
    fn only_kinds_without_a_controller_get_a_warning() {
        for (version, kind, has_warning) in [
            ("apps/v1", "Deployment", true),
            ("batch/v1", "Job", true),
            ("networking.k8s.io/v1", "Ingress", true),
            ("gateway.networking.k8s.io/v1", "HTTPRoute", true),
            ("networking.k8s.io/v1", "NetworkPolicy", false),
            ("v1", "Service", false),
            ("v1", "Pod", false),
        ] {
            assert_eq!(
                missing_controller_warning(by_kind(version, kind).unwrap()).is_some(),
                has_warning,
                "{kind}"
            );
        }
    }
}
