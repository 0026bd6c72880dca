//! `svcnet apiserver`: the API server alone.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use svcnet_api::types::{NodePortRange, ObjectKey, nth_host};
use svcnet_api::wellknown::{API_PORT, DEFAULT_KUBECONFIG, DEFAULT_NODE_PORT_RANGE, OWN_LINKS};
use svcnet_apiserver::{ApiServer, AuditConfig, Config, IngressSecrets, KubeconfigAccess, Limits};
use svcnet_cleanup::HostRecord;
use svcnet_controller::PodNetworkAdmission;
use svcnet_controller::alloc::ServiceAllocator;
use svcnet_etcd::Handle;
use svcnet_netlink::follow::Follow;
use svcnet_netlink::underlay::Choice;
use svcnet_node::host_address;
use svcnet_runtime::output;

use super::datastore::{Datastore, DatastoreFlags};
use super::managed_etcd::{self, DataDirectory};
use super::tls_san;
use crate::duration;
use crate::flags::{Cluster, Directories, List, NodeFlags, ProcessFlags, parse_list, parse_object_key};
use crate::process::{self, Process};
use crate::restart::RestartConfig;
use crate::settings::{Problems, SettingSources};

/// The valid certificate lifetimes. Shorter ones would be renewed constantly; longer ones would outlive the
/// CA.
const CERTIFICATE_LIFETIME: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(87_600 * 60 * 60);

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "API")]
pub(crate) struct ApiFlags {
    /// Port of the API server
    #[arg(long, value_name = "PORT", default_value_t = API_PORT)]
    pub(super) secure_port: u16,
    /// Listen addresses of the API server, comma-separated [default: 0.0.0.0, or :: if it advertises an IPv6
    /// address]
    #[arg(long, value_name = "ADDRESSES", default_value = "", hide_default_value = true,
          value_parser = parse_list::<IpAddr>)]
    pub(super) bind_address: List<IpAddr>,
    /// Additional names and addresses for the serving certificate, comma-separated
    #[arg(long, value_name = "NAMES", default_value = "", hide_default_value = true,
          value_parser = parse_list::<String>)]
    tls_san: List<String>,
    /// Write the administrator's kubeconfig to this file; other clusters in it stay
    #[arg(long, value_name = "FILE", default_value = DEFAULT_KUBECONFIG)]
    kubeconfig_out: PathBuf,
    /// Mode of that file; whoever can read it controls the cluster [default: 600, or 640 with a group]
    #[arg(long, value_name = "MODE", value_parser = parse_mode)]
    write_kubeconfig_mode: Option<u32>,
    /// Group of that file, as a name or a number
    #[arg(long, value_name = "GROUP")]
    write_kubeconfig_group: Option<String>,
    /// Port range of NodePort Services
    #[arg(long, value_name = "RANGE", help_heading = "Cluster", default_value = DEFAULT_NODE_PORT_RANGE)]
    service_node_port_range: NodePortRange,
    #[command(flatten)]
    security: SecurityFlags,
    #[command(flatten)]
    datastore: DatastoreFlags,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Security")]
struct SecurityFlags {
    /// Log writes and rejected requests to this file as JSON lines [default: no audit log]
    #[arg(long, value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Size at which the audit log is rotated
    #[arg(long, value_name = "MEGABYTES", default_value = "100", value_parser = parse_positive)]
    audit_log_maxsize: usize,
    /// Number of rotated audit logs to keep; FILE.1 is the newest
    #[arg(long, value_name = "COUNT", default_value = "5", value_parser = str::parse::<usize>)]
    audit_log_maxbackup: usize,
    /// Maximum concurrent requests per client, excluding watches
    #[arg(long, value_name = "COUNT", default_value = "400", value_parser = parse_positive)]
    max_requests_inflight: usize,
    /// Maximum watches per client
    #[arg(long, value_name = "COUNT", default_value = "4000", value_parser = parse_positive)]
    max_watches: usize,
    /// Maximum memory of one decoded object; a write may need five times as much
    #[arg(long, value_name = "MEGABYTES", default_value = "20", value_parser = parse_positive)]
    max_object_memory: usize,
    /// Timeout of requests other than watches; clients can request a shorter one
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_request_timeout)]
    request_timeout: Duration,
    /// Lifetime of certificates; clients renew them when a third remains
    #[arg(long, value_name = "DURATION", default_value = "8760h", value_parser = parse_certificate_lifetime)]
    cluster_signing_duration: Duration,
    /// Nodes that may read the certificates and passwords of Ingresses, comma-separated [default: all]
    #[arg(long, value_name = "NODES", default_value = "", hide_default_value = true,
          value_parser = parse_list::<String>)]
    ingress_nodes: List<String>,
}

fn parse_positive(text: &str) -> anyhow::Result<usize> {
    text.parse()
        .ok()
        .filter(|number| *number > 0)
        .context("must be a whole number above 0")
}

fn parse_mode(text: &str) -> anyhow::Result<u32> {
    // YAML turns 0640 into 640.0, and 0o640 into 416. Whoever can write the file can make root's kubectl
    // run a program.
    u32::from_str_radix(text.strip_suffix(".0").unwrap_or(text), 8)
        .ok()
        .filter(|mode| matches!(mode, 0o400 | 0o440 | 0o444 | 0o600..=0o777) && mode & 0o002 == 0)
        .context("must be an octal mode such as 640 or 644 that does not let all users write")
}

fn parse_request_timeout(text: &str) -> anyhow::Result<Duration> {
    let timeout = duration::parse(text)?;
    ensure!(!timeout.is_zero(), "must be longer than 0");
    Ok(timeout)
}

fn parse_certificate_lifetime(text: &str) -> anyhow::Result<Duration> {
    let lifetime = duration::parse(text)?;
    ensure!(
        CERTIFICATE_LIFETIME.contains(&lifetime),
        "must be from 10s to 87600h"
    );
    Ok(lifetime)
}

/// Run only the API server, which stores Kubernetes objects and serves them over HTTPS
///
/// Writes the administrator's kubeconfig, the token for additional servers (DATA-DIR/token), and kubeconfigs
/// for the controllers and an agent on this host. The API port also serves /healthz, /readyz and /metrics.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    process: ProcessFlags,
    #[command(flatten)]
    node: NodeFlags,
    #[command(flatten)]
    api: ApiFlags,
    #[command(flatten)]
    cluster: Cluster,
    /// Secret with the ingress's default certificate; all nodes may read it
    #[arg(long, value_name = "NAMESPACE/NAME", help_heading = "Security", value_parser = parse_object_key)]
    default_ssl_certificate: Option<ObjectKey>,
}

pub(crate) fn run(args: &Args, sources: &SettingSources) -> anyhow::Result<()> {
    if args.process.dirs.is_missing() {
        return process::wait_for_data_dir(&args.process, None);
    }

    let mut problems = Problems::new(sources);

    let name = args.node.name.name(&mut problems);
    let datastore = args.api.check(&args.process.dirs, &mut problems);
    args.cluster.check(&mut problems);

    problems.check()?;

    process::run(&args.process.logging, RestartConfig::none(), async |process| {
        let ips = host_address::node_ips(&process.start, args.node.node_ip, &Choice::default()).await;
        let address = args
            .cluster
            .api_address(sources, ips, args.process.dirs.has_run_server())?;
        let address_choice = args.node.node_ip.is_none().then(Choice::default);
        let options = ApiServerOptions {
            api: &args.api,
            datastore,
            cluster: &args.cluster,
            node_name: name,
            node_ip: address,
            address_choice: address_choice.as_ref(),
            virtual_address: None,
            data_dir: args.process.dirs.data_dir.clone(),
            default_certificate: args.default_ssl_certificate.clone(),
        };

        let Started { server, etcd, .. } = start(process, options).await?;
        let server = super::publisher::attach(server, &args.process.dirs.data_dir, None);

        let kubeconfig = server.admin_kubeconfig().display().to_string();
        serve(process, server, etcd, address_choice)?;

        let url = args.api.url(address);
        output::print_line(format!(
            "The API is served at {url}. Try:\n  KUBECONFIG={kubeconfig} kubectl get svc"
        ));
        Ok(())
    })
}

impl ApiFlags {
    pub(super) fn check(&self, dirs: &Directories, problems: &mut Problems<'_>) -> Datastore {
        if !dirs.has_run_server() {
            tls_san::check(&self.tls_san, problems);
        }

        self.datastore.check(dirs, problems)
    }

    /// The URL at which agents reach the server.
    pub(super) fn url(&self, node_ip: IpAddr) -> String {
        format!("https://{}", SocketAddr::new(node_ip, self.secure_port))
    }
}

/// The options for starting an API server, shared by `server` and `apiserver`.
pub(super) struct ApiServerOptions<'a> {
    pub(super) api: &'a ApiFlags,
    pub(super) datastore: Datastore,
    pub(super) cluster: &'a Cluster,
    pub(super) node_name: String,
    pub(super) node_ip: IpAddr,
    /// How `node_ip` was detected, unless it was configured.
    pub(super) address_choice: Option<&'a Choice>,
    /// The value of `--api-address`.
    pub(super) virtual_address: Option<IpAddr>,
    pub(super) data_dir: PathBuf,
    /// The value of `--default-ssl-certificate`.
    pub(super) default_certificate: Option<ObjectKey>,
}

pub(super) struct Started {
    pub(super) server: ApiServer,
    pub(super) allocator: ServiceAllocator,
    /// The managed etcd, whose supervisor is running.
    pub(super) etcd: Option<Handle>,
}

impl ApiServerOptions<'_> {
    fn etcd_config(&self) -> svcnet_etcd::Config {
        let data = DataDirectory {
            path: self.data_dir.clone(),
            token: self.datastore.token.clone(),
        };
        let mut config =
            svcnet_etcd::Config::new(&self.data_dir, Arc::new(data), &self.node_name, self.node_ip);

        config.api_port = self.api.secure_port;
        config.api_address = self.virtual_address;
        config.token.clone_from(&self.datastore.token);
        config.certificate_lifetime = self.api.security.cluster_signing_duration;
        self.datastore.managed.apply_to(&mut config);

        let cluster = self.cluster;
        let dns: Vec<String> = cluster.dns().iter().map(ToString::to_string).collect();
        for (flag, value) in [
            ("cluster-cidr", cluster.cluster_cidr.to_string()),
            (
                "service-cluster-ip-range",
                cluster.service_cluster_ip_range.to_string(),
            ),
            ("cluster-dns", dns.join(",")),
            ("cluster-domain", cluster.cluster_domain.clone()),
            (
                "service-node-port-range",
                self.api.service_node_port_range.to_string(),
            ),
        ] {
            config.settings.insert(flag.to_string(), value);
        }

        config
    }

    fn listen_addresses(&self) -> Vec<IpAddr> {
        if !self.api.bind_address.is_empty() {
            self.api.bind_address.clone()
        } else if self.node_ip.is_ipv6() || self.virtual_address.is_some_and(|address| address.is_ipv6()) {
            vec![Ipv6Addr::UNSPECIFIED.into()]
        } else {
            vec![Ipv4Addr::UNSPECIFIED.into()]
        }
    }
}

/// Opens the store and the ports, so that errors about them appear before anything else starts.
pub(super) async fn start(
    process: &mut Process,
    mut options: ApiServerOptions<'_>,
) -> anyhow::Result<Started> {
    let ApiServerOptions { api, cluster, .. } = options;
    tls_san::warn(&api.tls_san);

    let addresses = options.listen_addresses();
    host_address::wait_for_addresses(&process.start, &addresses).await;

    let services = &cluster.service_cluster_ip_range;
    // Reserve the addresses of the Services `kubernetes` and `kube-dns`, whatever the store contains.
    let reserved: Vec<IpAddr> = services
        .iter()
        .filter_map(|net| nth_host(net, 1))
        .chain(cluster.dns())
        .collect();
    let allocator = ServiceAllocator::new(services, api.service_node_port_range, &reserved)?;

    let claim = process::claim_data_dir(&options.data_dir)?;
    let record = HostRecord {
        data_dirs: [options.data_dir.clone()].into(),
        kubeconfigs: [api.kubeconfig_out.clone()].into(),
        ..HostRecord::default()
    };
    record.save(&options.data_dir);

    // Wait before binding the port, so that clients get "connection refused" and try another server.
    let etcd = start_etcd(process, &options).await?;
    if let Some(etcd) = &etcd {
        options.datastore.etcd = Some(etcd.datastore());
    }
    if let Some(datastore) = &options.datastore.etcd {
        svcnet_apiserver::wait_for_datastore(datastore, &process.start).await?;
    }

    let security = &api.security;
    let config = Config {
        listen: addresses
            .into_iter()
            .map(|address| SocketAddr::new(address, api.secure_port))
            .collect(),
        listen_plain: None,
        advertise_address: options.node_ip,
        data_dir: options.data_dir,
        datastore: options.datastore.etcd,
        token: options.datastore.token,
        admin_kubeconfig: api.kubeconfig_out.clone(),
        node_name: options.node_name,
        service_cidrs: services.iter().collect(),
        cluster_cidr: cluster.cluster_cidr.to_string(),
        cluster_dns: cluster.dns(),
        cluster_domain: cluster.cluster_domain.clone(),
        tls_sans: api.tls_san.clone(),
        admissions: vec![
            Arc::new(allocator.clone()),
            Arc::new(PodNetworkAdmission::new(cluster.cluster_cidr.clone())),
        ],
        limits: Limits {
            requests_max: security.max_requests_inflight,
            watches_max: security.max_watches,
            request_max: security.request_timeout,
            ..Limits::default()
        },
        audit: security.audit_log_path.clone().map(|path| AuditConfig {
            path,
            bytes_max: security.audit_log_maxsize as u64 * 1_000_000,
            backups_max: security.audit_log_maxbackup,
        }),
        ingress_secrets: IngressSecrets {
            default_certificate: options.default_certificate,
            nodes: security.ingress_nodes.clone(),
        },
        certificates_last: security.cluster_signing_duration,
        metrics: Some(Arc::new(process.render_metrics())),
    };

    let server = ApiServer::start_at(config, options.virtual_address).await?;
    let server = server.with_kubeconfig_access(KubeconfigAccess::new(
        api.write_kubeconfig_mode,
        api.write_kubeconfig_group.clone(),
    ));
    let server = server.with_memory(svcnet_apiserver::memory_limit().unwrap_or_default());
    let mut server = server.with_object_memory_max(security.max_object_memory.saturating_mul(1 << 20));
    if let Some(etcd) = &etcd {
        etcd.retire_embedded_store()?;
        server = managed_etcd::attach(server, etcd.clone());
    }
    svcnet_runtime::task::spawn(claim.mark_cluster(server.controller_client()));

    Ok(Started {
        server: super::build::extend_api(server),
        allocator,
        etcd,
    })
}

/// Creates, joins or resumes the managed etcd, if this server has one, and starts its supervisor.
async fn start_etcd(process: &mut Process, options: &ApiServerOptions<'_>) -> anyhow::Result<Option<Handle>> {
    let config = options.etcd_config();
    let started = tokio::select! {
        biased;
        started = Box::pin(svcnet_etcd::start(&config, &process.start)) => started?,
        // The quorum may need this member, whose etcd cannot listen on an address that the host has lost.
        Some(address) = next_address(options) => {
            tracing::info!(%address, "the node's address has changed while it waited for etcd");
            process.restart_after(async {});
            std::future::pending().await
        }
    };
    let Some(supervisor) = started else {
        return Ok(None);
    };

    let handle = supervisor.handle();
    let shutdown = process.shutdown.clone();
    process.spawn("etcd", supervisor.run(shutdown));
    Ok(Some(handle))
}

/// Waits until the node has another address of the same family. `None` if its address is not followed.
async fn next_address(options: &ApiServerOptions<'_>) -> Option<IpAddr> {
    let mut addresses = Follow::new(options.address_choice?.clone(), &OWN_LINKS).ok()?;
    loop {
        let address = addresses.next().await;
        if address != options.node_ip && address.is_ipv4() == options.node_ip.is_ipv4() {
            return Some(address);
        }
    }
}

/// Starts serving. With `address_choice`, the server advertises the address that it selects, and follows its
/// changes.
pub(super) fn serve(
    process: &mut Process,
    server: ApiServer,
    etcd: Option<Handle>,
    address_choice: Option<Choice>,
) -> anyhow::Result<()> {
    let shutdown = process.shutdown.clone();

    if let Some(choice) = address_choice {
        let mut addresses = Follow::new(choice, &OWN_LINKS)?;
        let advertiser = server.advertiser();
        let shutdown = shutdown.clone();
        process.spawn("address", async move {
            while let Some(address) = shutdown.run_until_cancelled(addresses.next()).await {
                advertiser.set(address);
                if let Some(etcd) = &etcd {
                    etcd.set_address(address);
                }
            }
            Ok::<_, std::convert::Infallible>(())
        });
    }

    process.restart_after(server.needs_restart());
    process.spawn("apiserver", server.run(shutdown));
    Ok(())
}
