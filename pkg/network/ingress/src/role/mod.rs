//! The ingress role of a node: watches the cluster, serves requests, and maintains the Pod that represents
//! it.

mod claims;
mod entrances;
mod expiry;
mod ports;
mod problems;
pub(crate) mod restart;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use svcnet_handover::Inherited;
use svcnet_model::connection_policy::{ConnectionPolicy, HostNetworkPod};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::component;
use svcnet_ports::{Arbiter, Ledger, Role, WaitingEvents};
use svcnet_runtime::feature::Faults;
use svcnet_runtime::{Component, Context, await_or_pending};
use svcnet_runtime::{Reconciler, SyncError, Trigger, reconcile};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::dataplane::access_log;
use crate::dataplane::{self, Names, Server, self_signed};
use crate::desired::Desired;
use crate::gateway::challenge_port;
use crate::role::claims::GrantedPorts;
use crate::role::entrances::{EntrancePort, Nodes};
use crate::role::expiry::ExpiryGauges;
use crate::role::ports::Ports;
use crate::role::problems::Reporter;
use crate::role::restart::{Restart, WITHDRAW_DELAY, WITHDRAW_TIMEOUT};
use crate::routing::certificate::Certificate;
use crate::status::built_in::is_namespace_missing;
use crate::status::certificate_status::{certificate_problems, default_certificate, unavailable_hosts};
use crate::status::facts::Facts;
use crate::status::node_condition::NodeCondition;
use crate::status::pod::{LABELS, name};
use crate::status::registration::Registration;
use crate::status::source_addresses::SourceAddresses;
use crate::watch::feed::Watches;
use crate::watch::referenced_objects::ObjectName;
use crate::{FILE_PREFIX, NAMESPACE};

pub struct Config {
    pub threads: usize,
    /// The cluster's DNS servers; if empty, names are resolved as on the host.
    pub dns: Vec<IpAddr>,
    pub domain: String,
    /// Listen on ports 80 and 443 of the node too, while an Ingress is served and they are free.
    pub host_ports: bool,
    /// The addresses of the node, if its Pod should be maintained.
    pub node_ips: Vec<IpAddr>,
    /// Evaluates NetworkPolicies for connections from the ingress to endpoints.
    pub policy: Option<Arc<dyn ConnectionPolicy>>,
    /// The Secret with the default certificate. If `None`, a self-signed certificate is used.
    pub default_certificate: Option<ObjectKey>,
    /// The Service for requests that no Ingress matches, and for error pages.
    pub default_service: Option<ObjectKey>,
    /// Whether a Service in another Kubernetes targets the default ports of the ingress.
    pub has_service: bool,
    /// A file for the access log.
    pub access_log: Option<PathBuf>,
    /// Starts draining, during which the API client and the cluster's DNS should still work.
    pub shutdown: CancellationToken,
}

const START_FAILED: &str = "cannot start the ingress";

pub struct IngressRole {
    watches: Watches,
    desired: Desired,
    server: Server,
    /// The certificate for hosts that have none, unless a valid default Secret is configured.
    self_signed: Certificate,
    problems: Reporter,
    expiry_gauges: ExpiryGauges,
    /// The result of [`certificate_problems`]; `None` if it is outdated.
    certificate_problems: Option<Vec<String>>,
    ports: Ports,
    arbiter: Arbiter,
    decisions: watch::Receiver<Arc<Ledger>>,
    /// The decision that the last sync has applied.
    applied_ledger: Arc<Ledger>,
    events: WaitingEvents,
    has_service: bool,
    host_ports: bool,
    /// Whether any Ingress is served.
    is_used: bool,
    has_published: bool,
    registration: Option<Registration>,
    /// This is set only with a registration, without which entrances get no traffic.
    nodes: Option<Nodes>,
    /// This is set only if NetworkPolicies are enforced.
    sources: Option<SourceAddressing>,
    component: Component,
    shutdown: CancellationToken,
    log_socket: PathBuf,
    restart: Restart,
    /// Signals the initial list of NetworkPolicies. Set to `None` once that has arrived.
    policies_listed: Option<watch::Receiver<u64>>,
}

/// The source addresses for connections to pods on other nodes, and the Node condition that announces them.
struct SourceAddressing {
    addresses: Arc<SourceAddresses>,
    condition: NodeCondition,
}

impl IngressRole {
    /// Subscribes to Ingresses and to everything that they refer to.
    pub fn new(config: Config, context: &Context) -> anyhow::Result<Self> {
        Self::restartable(config, context, Restart::none())
    }

    /// Like [`new`](Self::new), but takes over from the previous process and hands over to the next one.
    pub fn restartable(config: Config, context: &Context, restart: Restart) -> anyhow::Result<Self> {
        let mut ports = svcnet_ports::Config::new(Role::IngressProcess, &[Role::Ingress]);
        ports.cluster_dns.clone_from(&config.dns);
        Self::with_arbiter(config, context, restart, Arbiter::start(ports, context))
    }

    /// Like [`restartable`](Self::restartable), with the arbiter that the other roles of the process use.
    pub fn with_arbiter(
        config: Config,
        context: &Context,
        restart: Restart,
        arbiter: Arbiter,
    ) -> anyhow::Result<Self> {
        let names = Names::new(&config.dns, &config.domain).context(START_FAILED)?;
        let policies_listed = config.policy.as_ref().map(|policy| policy.changes());
        let sources = config
            .policy
            .map(|policy| SourceAddresses::new(policy, Faults::of(context)))
            .transpose()?
            .map(Arc::new);
        let self_signed = self_signed().context("cannot create the default certificate")?;

        let dataplane_config = dataplane::Config {
            threads: config.threads,
            names,
            default_certificate: self_signed.clone(),
            pod: HostNetworkPod {
                key: ObjectKey::new(NAMESPACE, name(&context.node_name)),
                labels: LABELS.map(|(label, value)| (label.into(), value.into())).into(),
                addresses: config.node_ips.clone(),
            },
            policy: sources
                .clone()
                .map(|sources| sources as Arc<dyn ConnectionPolicy>),
        };

        let server = Server::start_with(dataplane_config, restart.handover.clone()).context(START_FAILED)?;

        if let Some(path) = config.access_log {
            let file = std::fs::File::options()
                .create(true)
                .append(true)
                .open(&path)
                .with_context(|| format!("cannot write the access log {}", path.display()))?;
            let writing = access_log::write(
                server.access_log().subscribe(),
                file,
                Faults::of(context),
                server.when_drained(),
            );
            restart
                .handover
                .spawn("access-log", writing)
                .context(START_FAILED)?;
        }

        let mut watches = Watches::subscribe(context, true);
        watches.view.domain = config.domain;
        watches.view.default_certificate = config.default_certificate;
        watches.view.default_service = config.default_service;

        let nodes = if config.node_ips.is_empty() {
            None
        } else {
            Some(Nodes::subscribe(context))
        };
        let registration = if config.node_ips.is_empty() {
            None
        } else {
            Some(Registration::new(context, config.node_ips))
        };

        Ok(Self {
            watches,
            desired: Desired::default(),
            server,
            self_signed,
            problems: Reporter::new(context.health.clone()),
            expiry_gauges: ExpiryGauges::default(),
            certificate_problems: None,
            ports: Ports::default(),
            decisions: arbiter.subscribe(),
            applied_ledger: Arc::default(),
            arbiter,
            events: WaitingEvents::start(context),
            has_service: config.has_service,
            host_ports: config.host_ports,
            is_used: false,
            has_published: false,
            registration,
            nodes,
            sources: sources.map(|addresses| SourceAddressing {
                addresses,
                condition: NodeCondition::new(context),
            }),
            component: context.health.component(component::INGRESS),
            shutdown: config.shutdown,
            log_socket: context.run_dir.join(format!("{FILE_PREFIX}log.sock")),
            restart,
            policies_listed,
        })
    }

    /// The reader for the agent's [`RESPONSES`](crate::dataplane::responses::RESPONSES) handler.
    pub fn responses(&self) -> dataplane::ResponseReader {
        self.server.responses()
    }

    /// The log of the Pod that represents this ingress.
    pub fn recent_lines(&self) -> dataplane::RecentLines {
        self.server.access_log().recent().clone()
    }

    /// Serves until shutdown. Then either hands the listeners over to the next process, or drains the
    /// requests in flight.
    pub async fn run(mut self) -> anyhow::Result<()> {
        let component = self.component.clone();
        let shutdown = self.shutdown.clone();
        let serving_log = access_log::serve(self.server.access_log().clone(), self.log_socket.clone());
        tokio::select! {
            () = reconcile(&mut self, &component, &shutdown) => {}
            () = serving_log => {}
        }

        _ = std::fs::remove_file(&self.log_socket);
        if !self.has_published {
            self.server.shutdown();
        } else if self.restart.handover.has_grace_period() {
            let withdrawal = match &self.registration {
                Some(registration) if self.is_used => Some(registration.withdrawal()),
                _ => None,
            };
            self.restart.hand_over(self.server, self.ports, withdrawal)?;
        } else {
            self.withdraw().await;
        }

        Ok(())
    }

    /// Takes the listeners of the previous process, if there is one. The routes must have been published.
    ///
    /// Shutdown can cancel `sync` at any `await`, so there must be none between this and
    /// [`listen`](Self::listen).
    async fn take_over(&mut self) {
        let inherited = self.restart.handover.take_over().await;
        match &self.sources {
            Some(sources) if inherited.is_some() => sources.addresses.adopt(),
            // The previous process may have been killed before it released its addresses.
            Some(sources) => sources.addresses.release(),
            None => {}
        }
        self.server.inherit(inherited.unwrap_or_default());
    }

    /// Claims the ports of the node, and routes each to the Gateway that holds it.
    async fn claim_ports(
        &mut self,
        uses_shared_ports: bool,
        entrance_ports: &[EntrancePort],
    ) -> GrantedPorts {
        let view = &self.watches.view;
        let mut all = self.ports.claims();
        if self.host_ports && uses_shared_ports {
            all.extend(claims::for_ingresses());
        } else if self.host_ports
            && !self.watches.challenges().is_empty()
            && challenge_port::is_needed_on_nodes(view)
        {
            all.push(claims::for_challenges());
        }
        all.extend(claims::for_gateways(view, &self.desired, self.host_ports));
        all.extend(entrance_ports.iter().map(claims::for_entrance));

        let ledger = self.arbiter.claim(Role::Ingress, all).await;
        let granted = GrantedPorts::of(&ledger);
        let affected = self.desired.set_port_holders(view, granted.holders());
        self.problems.stale.add(affected);
        self.events.update(claims::waiting_objects(
            &ledger,
            view,
            &self.desired,
            entrance_ports,
        ));
        self.applied_ledger = ledger;
        granted
    }

    /// Opens and closes listeners. Fails if one of the Pod's ports cannot be opened.
    fn listen(&mut self, granted: &GrantedPorts, entrance_ports: &[EntrancePort]) -> Result<(), SyncError> {
        let is_foreign = self.registration.as_ref().is_some_and(Registration::is_foreign);
        let opened = self.ports.open(&self.server, self.has_service && is_foreign);
        self.ports.sync_host_ports(&self.server, &granted.listeners);
        self.ports
            .sync_gateway_ports(&self.server, &self.desired.table.ports, &granted.listeners);
        self.ports
            .sync_entrance_ports(&self.server, entrance_ports, &granted.listeners);
        self.server.inherit(Inherited::default());
        opened
    }

    fn has_entrances(&self) -> bool {
        !self.watches.entrances.classes.is_empty()
    }

    /// Whether the previous process should keep serving, because this one has no NetworkPolicies yet and
    /// would deny all connections.
    fn awaits_policies(&mut self) -> bool {
        if self
            .policies_listed
            .as_ref()
            .is_some_and(|version| *version.borrow() != 0)
        {
            self.policies_listed = None;
        }

        self.policies_listed.is_some() && self.restart.handover.has_predecessor()
    }

    /// Returns whether the Pod's addresses have changed.
    fn follow_node_addresses(&mut self) -> bool {
        match (&mut self.registration, &self.nodes) {
            (Some(registration), Some(nodes)) => registration.set_addresses(nodes.own_addresses()),
            _ => false,
        }
    }

    /// Directs new clients to other nodes, if there is anything to serve, and drains open requests.
    async fn withdraw(&mut self) {
        if self.is_used
            && let Some(registration) = &mut self.registration
        {
            // The server may stop at the same time.
            match timeout(WITHDRAW_TIMEOUT, registration.withdraw()).await {
                Ok(Ok(())) => tokio::time::sleep(WITHDRAW_DELAY).await,
                failed => tracing::debug!(?failed, "cannot report that the ingress is stopping"),
            }
        }

        self.server.shutdown();
        self.ports = Ports::default();
        self.server.drained().await;

        if let Some(sources) = &self.sources {
            sources.addresses.release();
        }
    }

    fn update_tables(&mut self) {
        let changes = &self.watches.changes;
        if changes.all || !changes.secrets.is_empty() || !changes.objects.ingresses.is_empty() {
            self.certificate_problems = None;
        }

        self.problems.stale.add(self.watches.update(&mut self.desired));
    }

    fn sync_default_certificate(&self) {
        let view = &self.watches.view;
        let secret = view
            .default_certificate
            .as_ref()
            .and_then(|key| view.secrets.get(key));
        let certificate = secret.and_then(|secret| secret.certificate.as_ref().ok());
        self.server
            .set_default_certificate(certificate.unwrap_or(&self.self_signed));
    }
}

impl Reconciler for IngressRole {
    const CHECK_INTERVAL: Duration = Duration::from_secs(30);

    async fn next(&mut self) -> Option<Trigger> {
        let has_entrances = self.has_entrances();
        let condition = self.sources.as_mut().map(|sources| &mut sources.condition);
        let changed = tokio::select! {
            changed = self.watches.next() => changed?,
            Ok(()) = self.decisions.changed() => {
                let decided = self.decisions.borrow();
                decided.entries_of(Role::Ingress) != self.applied_ledger.entries_of(Role::Ingress)
            }
            Ok(()) = await_or_pending(self.policies_listed.as_mut().map(watch::Receiver::changed)) => true,
            changed = await_or_pending(self.registration.as_mut().map(Registration::next)) => changed,
            changed = await_or_pending(condition.map(NodeCondition::next)) => changed,
            changed = await_or_pending(self.nodes.as_mut().map(Nodes::next)) => {
                changed && (self.follow_node_addresses() || has_entrances)
            }
            () = self.problems.until_due() => {
                self.problems.publish(&self.watches, &self.desired, &self.server.responses());
                false
            }
        };
        Some(if changed { Trigger::Sync } else { Trigger::Nothing })
    }

    fn is_listed(&self) -> bool {
        let has_nodes = self.nodes.as_ref().is_none_or(Nodes::is_listed);
        self.watches.is_listed() && (has_nodes || !self.has_entrances())
    }

    async fn sync(&mut self) -> Result<(), SyncError> {
        self.watches.load_referenced().await;
        // Wait only at startup: later, a missing object must not delay other routes.
        if !self.has_published
            && let Some(name) = self.watches.referenced.first_pending()
        {
            return Err(SyncError::Waiting(format!("waiting for {name}")));
        }

        if self.awaits_policies() && !self.has_published {
            return Err(SyncError::Waiting("waiting for NetworkPolicies".to_string()));
        }

        self.sync_default_certificate();
        let challenges = entrances::challenges(&self.watches.view, self.watches.challenges());
        self.server.set_challenges(challenges);
        self.server
            .set_unavailable_certificates(unavailable_hosts(&self.watches, None));

        self.update_tables();
        let served = self.desired.problems.len();
        let has_ingresses = self.desired.at_default_entrance().next().is_some();
        let uses_shared_ports = has_ingresses || self.desired.table.has_gateways;
        let entrance_ports = match &self.nodes {
            Some(nodes) => nodes.ports(&self.watches),
            None => Vec::new(),
        };
        let granted = self.claim_ports(uses_shared_ports, &entrance_ports).await;

        let table = self.desired.table.clone();
        self.is_used = uses_shared_ports || !table.ports.is_empty() || !entrance_ports.is_empty();
        if let Some(sources) = &mut self.sources {
            // The condition must be true before the first request, or other nodes would drop the connection.
            sources.condition.reconcile(self.is_used).await;
        }

        self.server.publish(table);
        if let Some(nodes) = &self.nodes {
            let configs = nodes.configs(&entrance_ports, &self.watches, &self.desired);
            self.server.publish_entrances(configs);
        }
        if !self.has_published {
            self.take_over().await;
            self.has_published = true;
        }

        if self.expiry_gauges.update(&self.desired) {
            self.certificate_problems = None;
        }
        self.server.measure();
        if std::mem::take(&mut self.watches.may_change_problems) {
            self.problems.schedule();
        }

        let is_foreign = self.registration.as_ref().is_some_and(Registration::is_foreign);
        let opened = self.listen(&granted, &entrance_ports);
        let ports = self.ports.named_ports();

        self.component.set_facts(Facts {
            ingresses: served,
            certificate_problems: self
                .certificate_problems
                .get_or_insert_with(|| certificate_problems(&self.desired, &self.watches))
                .clone(),
            default_certificate: default_certificate(&self.watches),
            log: self.log_socket.clone(),
            ports: ports.iter().map(|port| port.number).collect(),
        });

        let unknown = self.watches.referenced.unknown_since_start();
        let opened = match unknown {
            Some(name) if opened.is_ok() => Err(waiting_for(name)),
            _ => opened,
        };

        let Some(registration) = &mut self.registration else {
            return opened;
        };

        // A node that lacks certificates which other nodes have reports that it is not ready. Under another
        // API server, all agents have the same permissions.
        let ready = unknown.is_none() && (is_foreign || !self.watches.referenced.is_node_excluded());
        let gateway_ports = self
            .ports
            .gateway_ports()
            .into_iter()
            .map(|port| port.to_string())
            .chain(granted.forwarded.iter().map(ToString::to_string))
            .chain(self.ports.entrance_entries());

        registration.report_holders(&granted.gateway_listeners);
        registration.report_listeners(&self.ports.listeners(&self.desired.table.ports));

        match registration.update(ports, gateway_ports.collect(), ready).await {
            // The server creates the namespace shortly after it starts.
            Err(kube::Error::Api(status)) if is_namespace_missing(&status) => Err(SyncError::NotYet(
                format!("waiting for the namespace {NAMESPACE}"),
            )),
            Err(error @ kube::Error::Api(_)) => Err(error.into()),
            // The server is down. Routes do not depend on it, and the next check retries.
            Err(error) => {
                tracing::debug!(%error, "cannot update the ingress Pod");
                opened
            }
            Ok(()) => opened,
        }
    }

    /// Always syncs, to retry listeners that failed to open and writes that failed while the server was down.
    fn check(&mut self) -> Trigger {
        // For the problems that depend on requests, endpoints and the time.
        self.watches.may_change_problems = true;
        self.certificate_problems = None;
        if let Some(sources) = &self.sources {
            sources.addresses.restore();
        }
        Trigger::Sync
    }
}

fn waiting_for(name: &ObjectName) -> SyncError {
    SyncError::Waiting(format!(
        "waiting for {name}: it is not cached on this node, and the API server is unavailable"
    ))
}
