//! The flags of the ingress. Both builds parse them, so that they accept the same configuration file.

use std::path::PathBuf;

use anyhow::bail;
use clap::Args;
use svcnet_api::types::ObjectKey;

use crate::flags::parse_object_key;

/// Flags of the ingress.
#[derive(Debug, Args)]
#[command(next_help_heading = "Ingress")]
pub(crate) struct IngressFlags {
    /// Also listen on the node's ports 80 and 443: auto (while they are free) or none
    #[arg(long, value_name = "WHEN", default_value = "auto", value_parser = parse_host_ports,
          action = clap::ArgAction::Set)]
    pub(super) ingress_host_ports: bool,
    /// Append the access log to this file, in the format of ingress-nginx
    #[arg(long, value_name = "FILE")]
    pub(super) ingress_access_log: Option<PathBuf>,
    /// Secret with the default certificate; also set it on the server, which lets nodes read it [default: a
    /// certificate signed by svcnet]
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_object_key)]
    pub(super) default_ssl_certificate: Option<ObjectKey>,
    /// Service for unmatched requests and for custom-http-errors [default: respond with 404]
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_object_key)]
    pub(super) default_backend_service: Option<ObjectKey>,
    /// Service whose addresses are published in the status of Ingresses [default:
    /// ingress-nginx/ingress-nginx-controller]
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_object_key)]
    pub(super) publish_service: Option<ObjectKey>,
    /// Number of ingress worker threads [default: one per core]
    #[arg(long, value_name = "NUMBER")]
    pub(super) ingress_threads: Option<usize>,
}

fn parse_host_ports(text: &str) -> anyhow::Result<bool> {
    match text {
        "auto" => Ok(true),
        "none" => Ok(false),
        _ => bail!("{text:?} is not auto or none"),
    }
}
