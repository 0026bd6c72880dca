//! `svcnet manifest`: installs svcnet in another Kubernetes.

use std::io::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use svcnet_api::types::CidrList;
use svcnet_manifest::{Cluster, Distribution, ImageRef, Request, Roles, ServerUrl, Settings, render};
use svcnet_runtime::connect;

use super::block_on;
use crate::flags::{List, parse_cluster_domain, parse_list};
use crate::settings::{ConfigError, SettingSources};

/// The total timeout for all requests to the cluster.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Print a manifest that installs svcnet in an existing Kubernetes cluster, for `kubectl apply -f -`
///
/// With --kubeconfig, reads the cluster's address ranges, DNS address and API servers, detects missing
/// MetalLB CRDs, and lists the components to disable on standard error. It never changes the cluster. Without
/// --kubeconfig, it contacts no server.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # Install in the cluster of a kubeconfig
  svcnet manifest --kubeconfig ~/.kube/config | kubectl apply -f -

  # Let k3s apply the manifest
  svcnet manifest --for k3s > /var/lib/rancher/k3s/server/manifests/svcnet.yaml

  # Replace only kube-proxy
  svcnet manifest --kubeconfig ~/.kube/config --roles proxy

  # Also replace ingress-nginx
  svcnet manifest --kubeconfig ~/.kube/config --roles default,ingress")]
pub(crate) struct Args {
    /// Roles to install, comma-separated: overlay, policy, cni, proxy, dns, announcer, controller (assigns
    /// LoadBalancer addresses), ingress; `default` means all but ingress [default: default]
    #[arg(long, value_name = "ROLES")]
    roles: Option<Roles>,
    /// Kubernetes distribution: kubeadm, k3s, rke2, k0s, microk8s or talos [default: detected, otherwise
    /// kubeadm]
    #[arg(long = "for", value_name = "DISTRIBUTION")]
    distribution: Option<Distribution>,
    /// Kubeconfig of the cluster
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Container image of svcnet [default: the image that images/build produces]
    #[arg(long, value_name = "IMAGE")]
    image: Option<ImageRef>,
    /// API server URLs for the nodes, comma-separated, such as https://10.0.0.1:6443 [default: from the
    /// distribution or the cluster]
    #[arg(long, value_name = "URLS", value_parser = parse_list::<ServerUrl>)]
    api_server: Option<List<ServerUrl>>,
    /// Pod address range; two for dual stack [default: from the cluster, otherwise the distribution]
    #[arg(long, value_name = "CIDR")]
    cluster_cidr: Option<CidrList>,
    /// Service address range; two for dual stack [default: from the cluster, otherwise the distribution]
    #[arg(long, value_name = "CIDR")]
    service_cluster_ip_range: Option<CidrList>,
    /// Cluster DNS address, or one per IP family [default: from the cluster, otherwise the tenth address of
    /// the Service range]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_list::<IpAddr>)]
    cluster_dns: Option<List<IpAddr>>,
    /// DNS domain of the cluster [default: from the cluster, otherwise cluster.local]
    #[arg(long, value_name = "DOMAIN", value_parser = parse_cluster_domain)]
    cluster_domain: Option<String>,
}

pub(crate) fn run(args: &Args, sources: &SettingSources) -> anyhow::Result<()> {
    let cluster = match &args.kubeconfig {
        Some(path) => Some(block_on(read_cluster(path))?),
        None => None,
    };

    let request = Request {
        roles: args.roles.clone().unwrap_or_default(),
        distribution: args.distribution,
        image: args.image.clone().unwrap_or_default(),
        servers: args.api_server.clone().unwrap_or_default(),
        pods: args.cluster_cidr.clone(),
        services: args.service_cluster_ip_range.clone(),
        dns: args.cluster_dns.clone().unwrap_or_default(),
        domain: args.cluster_domain.clone(),
    };
    let settings = Settings::new(request, cluster.as_ref()).map_err(|problems| {
        let lines = problems
            .iter()
            .map(|problem| format!("{}: {}", sources.display_name(problem.flag), problem.why))
            .collect();
        ConfigError(lines)
    })?;

    let manifest = render(&settings).context("cannot write the manifest as YAML")?;
    std::io::stdout().write_all(manifest.as_bytes())?;

    if let Some(cluster) = &cluster {
        for advice in settings.advice(cluster) {
            eprintln!("{advice}");
        }
    }
    Ok(())
}

async fn read_cluster(kubeconfig: &Path) -> anyhow::Result<Cluster> {
    let client = connect::client(kubeconfig).await?;
    tokio::time::timeout(TIMEOUT, Cluster::read(&client))
        .await
        .context("the API server did not respond in time")?
        .with_context(|| format!("read the cluster's settings ({})", kubeconfig.display()))
}
