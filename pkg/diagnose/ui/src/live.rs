//! Keeps the [`ViewModel`] of one viewer up to date.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use svcnet_agent_api::Agents;
use svcnet_ingress::gateway_view::{GATEWAYS, LISTENER_SETS, RouteKind};
use svcnet_policy::tiers::Tiers;
use svcnet_status::{EtcdReader, Inventory, InventoryReader, RoutingObjects, Survey};
use svcnet_why::Cluster;
use svcnet_why::gather::balancing::{self, Balancing};
use svcnet_why::gather::kinds::{CLUSTER_POLICIES, INGRESS_CLASSES, INGRESSES, POLICIES, SERVICES};
use svcnet_why::gather::loader::{Failure, Need};
use svcnet_why::gather::{Objects, Settings, workloads};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::MissedTickBehavior;

use crate::address_book::AddressBook;
use crate::entry_points::{Routing, entry_points};
use crate::etcd;
use crate::node_paths::AgentRow;
use crate::observations::{Denial, aggregate};
use crate::policy_matrix::policy_matrix;
use crate::problems::problems;
use crate::samples::{AgentReports, INTERVAL_MIN, ObservationConfig, Samples};
use crate::services;
use crate::view_model::{API_WARNING, ViewModel};
use crate::watches::{Snapshot, Watches};

/// The debounce interval, because changes come in bursts.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The pause after an update is at least this multiple of its duration, so a busy cluster costs a quarter of
/// a core.
const PAUSE_FACTOR: u32 = 3;
/// Workloads and Events explain Services without endpoints. There are many, so they are listed on demand and
/// cached for this long, instead of being watched.
const WORKLOADS_TTL: Duration = Duration::from_secs(5);
/// The equivalent of [`PAUSE_FACTOR`] for these lists.
const LIST_PAUSE_FACTOR: u32 = 20;

/// The minimum pause between two reads of the [`Inventory`]. [`LIST_PAUSE_FACTOR`] applies too.
const INVENTORY_PAUSE_MIN: Duration = Duration::from_secs(10);
const INVENTORY_PAUSE_MAX: Duration = Duration::from_secs(120);
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(30);

const MATRIX: &str = "matrix";

/// The latest view model. The error is shared, because the channel's values must be cloneable.
type ViewModelResult = Result<Arc<ViewModel>, Arc<anyhow::Error>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DisplayKind {
    /// Shows no status codes, flows or drops.
    Terminal,
    Browser,
}

/// The live state for one viewer. Dropping it stops all work.
pub(crate) struct LiveView {
    view_models: watch::Receiver<ViewModelResult>,
    etcd: etcd::Statuses,
    _tasks: JoinSet<()>,
}

impl LiveView {
    /// Starts the updates. `data_dir` is this host's, if the viewer is the user who runs this process.
    pub(crate) fn start(client: kube::Client, display: DisplayKind, data_dir: Option<PathBuf>) -> Self {
        let (sender, view_models) = watch::channel(Ok(Arc::default()));
        let (inventories, inventory) = watch::channel(None);
        let mut tasks = JoinSet::new();
        tasks.spawn(poll_inventory(InventoryReader::new(client.clone()), inventories));

        let (etcd_sender, statuses) = watch::channel(None);
        tasks.spawn(etcd::poll(
            EtcdReader::new(Some(client.clone()), data_dir),
            etcd_sender,
        ));

        let builder = Builder {
            inventories: inventory,
            inventory: Inventory::default(),
            watches: Watches::start(&client),
            samples: Samples::new(Agents::new(client.clone())),
            client,
            display,
            book: Ok(Arc::default()),
            balancing: None,
            workloads: None,
            view_model: ViewModel::default(),
        };

        let etcd = statuses.clone();
        tasks.spawn(async move {
            if let Err(error) = builder.run(&sender).await {
                let error = etcd::explain(error, statuses).await;
                _ = sender.send(Err(Arc::new(error)));
            }
        });

        Self {
            view_models,
            etcd,
            _tasks: tasks,
        }
    }

    /// Waits for a newer view model. Fails if the API cannot be read at the start, or when the user may no
    /// longer read it.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Arc<ViewModel>> {
        loop {
            let has_new_view_model = tokio::select! {
                changed = self.view_models.changed() => {
                    changed.context("cannot compute the dashboard state")?;
                    true
                }
                Ok(()) = self.etcd.changed() => false,
            };

            // During an outage, no further view model may arrive.
            let status = self.etcd.borrow_and_update().clone().unwrap_or_default();
            if has_new_view_model || status.outage().is_some() {
                let latest = self.view_models.borrow_and_update().clone();
                let view_model = latest.map_err(|error| anyhow!("{error}"))?;
                return Ok(etcd::add_findings(view_model, &status));
            }
        }
    }
}

/// Reads the inventory periodically, in a task of its own, so that a slow list does not delay the view model.
async fn poll_inventory(reader: InventoryReader, inventories: watch::Sender<Option<Inventory>>) {
    loop {
        let started_at = Instant::now();
        if let Ok(inventory) = tokio::time::timeout(INVENTORY_TIMEOUT, reader.read()).await {
            inventories.send_replace(Some(inventory));
        }

        let pause = started_at.elapsed() * LIST_PAUSE_FACTOR;
        tokio::time::sleep(pause.clamp(INVENTORY_PAUSE_MIN, INVENTORY_PAUSE_MAX)).await;
    }
}

/// The objects that were listed for the Services without endpoints.
struct Workloads {
    services: Vec<Option<String>>,
    expires: Instant,
    /// A cluster that has only the fields that [`workloads::read`] sets.
    cached: Cluster,
}

impl Workloads {
    fn is_fresh_for(&self, services: &[Option<String>]) -> bool {
        self.expires > Instant::now() && services.iter().all(|uid| self.services.contains(uid))
    }
}

/// The load balancer state, with the [`Snapshot::balancing_version`] at which it was read.
struct CachedBalancing {
    version: u64,
    state: Balancing,
}

struct Builder {
    client: kube::Client,
    watches: Watches,
    samples: Samples,
    display: DisplayKind,
    /// The address book stays empty for a terminal.
    book: Result<Arc<AddressBook>, Denial>,
    balancing: Option<CachedBalancing>,
    workloads: Option<Workloads>,
    inventories: watch::Receiver<Option<Inventory>>,
    /// The last inventory that arrived while the API was reachable.
    inventory: Inventory,
    view_model: ViewModel,
}

impl Builder {
    async fn run(mut self, view_models: &watch::Sender<ViewModelResult>) -> anyhow::Result<()> {
        let mut ticks = tokio::time::interval(INTERVAL_MIN);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let is_tick = tokio::select! {
                () = self.watches.changed() => false,
                _ = ticks.tick() => true,
            };
            let Some(snapshot) = self.watches.snapshot() else {
                continue;
            };

            let mut elapsed = Duration::ZERO;
            let is_stale = self
                .workloads
                .as_ref()
                .is_some_and(|entry| entry.expires < Instant::now());
            let has_new_inventory = self.inventories.has_changed().unwrap_or_default();
            if !is_tick
                || is_stale
                || has_new_inventory
                || self.samples.has_new_reports()
                || self.balancing.is_none()
            {
                let warnings = warnings(&snapshot)?;
                self.view_model.warnings = Arc::new(warnings);
                elapsed = self.update(snapshot).await?;
            }

            if is_tick {
                self.view_model.traffic = Arc::new(self.samples.traffic());
                elapsed += self.update_observations().await?;
                self.view_model.sample += 1;
            }

            _ = view_models.send(Ok(Arc::new(self.view_model.clone())));
            tokio::time::sleep(PAUSE_MIN.max(elapsed * PAUSE_FACTOR)).await;
        }
    }

    /// Recomputes the view model, and returns the time that this took.
    async fn update(&mut self, snapshot: Snapshot) -> anyhow::Result<Duration> {
        // Keep the last result: failed requests would return empty lists.
        let is_reachable = snapshot.failure(SERVICES.resource().name).is_none();
        if self.inventories.has_changed().unwrap_or_default()
            && let Some(inventory) = self.inventories.borrow_and_update().clone()
            && is_reachable
        {
            self.inventory = inventory;
        }

        let mut listings = snapshot.to_listings();
        let routes = RoutingObjects::take(&mut listings);
        let cluster_policies = listings.take(&CLUSTER_POLICIES).unwrap_or_default();
        let routing = routing(&snapshot);
        let version = snapshot.balancing_version;

        let cached = match self.balancing.take() {
            Some(cached) if cached.version == version || !is_reachable => cached,
            _ => CachedBalancing {
                version,
                state: balancing::read(&self.client).await,
            },
        };
        let balancing = cached.state.clone();
        self.balancing = Some(cached);

        let policy_denial = snapshot.failure(POLICIES.resource().name).and_then(Denial::of);
        let started_at = Instant::now();
        let mut objects = spawn_blocking(move || {
            // Freeing a large snapshot takes too long for a worker.
            drop(snapshot);
            Objects::take(&mut listings, balancing, Settings::default())
        })
        .await??;

        let tiers = Tiers::of(&cluster_policies, &objects.cluster.nodes);
        if self.display == DisplayKind::Browser {
            objects = self.update_address_book(objects, &tiers, policy_denial).await?;
        }
        let assembly_time = started_at.elapsed();

        if objects.pods_refused.is_none() {
            self.add_workloads(&mut objects.cluster, is_reachable).await;
        }

        self.samples.update_nodes(
            &objects.cluster,
            !routing.ingresses.is_empty() || !routing.routes.is_empty(),
        );

        let reports = self.samples.reports();
        let old = self.view_model.clone();
        let started_at = Instant::now();
        let inventory = self.inventory.clone();
        self.view_model = spawn_blocking(move || {
            build_view_model(objects, &routing, routes, tiers, inventory, reports, old)
        })
        .await?;
        Ok(assembly_time + started_at.elapsed())
    }

    async fn update_address_book(
        &mut self,
        objects: Objects,
        tiers: &Tiers,
        policy_denial: Option<Denial>,
    ) -> anyhow::Result<Objects> {
        let has_cluster_policies = !tiers.policies.is_empty();
        let (objects, book, config) = spawn_blocking(move || {
            let pod_failure = objects.pods_refused.as_ref().map(Failure::of);
            let book = match pod_failure.as_ref().and_then(Denial::of).or(policy_denial) {
                Some(denial) => Err(denial),
                None => Ok(AddressBook::of(&objects.cluster)),
            };
            let config = ObservationConfig {
                flows: book.as_ref().ok().map(|book| Arc::new(book.query())),
                has_policies: has_cluster_policies || !objects.cluster.policies.is_empty(),
            };
            (objects, book, config)
        })
        .await?;

        self.book = book.map(Arc::new);
        self.samples.set_observation_config(config);
        Ok(objects)
    }

    /// Recomputes the observations, and returns the time that this took.
    async fn update_observations(&mut self) -> anyhow::Result<Duration> {
        if self.display == DisplayKind::Terminal {
            return Ok(Duration::ZERO);
        }

        let started_at = Instant::now();
        let nodes = self.samples.observations();
        let book = self.book.clone();
        let aggregates =
            spawn_blocking(move || aggregate(&nodes, book.as_deref().map_err(|denial| *denial))).await?;

        self.view_model.responses = Arc::new(aggregates.responses);
        self.view_model.flows = Arc::new(aggregates.flows);
        self.view_model.gaps = Arc::new(aggregates.gaps);
        Ok(started_at.elapsed())
    }

    async fn add_workloads(&mut self, cluster: &mut Cluster, is_reachable: bool) {
        let services: Vec<_> = cluster
            .without_endpoints()
            .into_iter()
            .map(|service| service.metadata.uid.clone())
            .collect();
        if services.is_empty() {
            self.workloads = None;
            return;
        }

        if let Some(entry) = &self.workloads
            && (entry.is_fresh_for(&services) || !is_reachable)
        {
            copy_workloads(&entry.cached, cluster);
            return;
        }

        let started_at = Instant::now();
        let mut cached = Cluster::default();
        workloads::read(&self.client, cluster).await;
        copy_workloads(cluster, &mut cached);

        let expires = Instant::now() + WORKLOADS_TTL.max(started_at.elapsed() * LIST_PAUSE_FACTOR);
        self.workloads = Some(Workloads {
            services,
            expires,
            cached,
        });
    }
}

fn copy_workloads(from: &Cluster, to: &mut Cluster) {
    to.workloads.clone_from(&from.workloads);
    to.claims.clone_from(&from.claims);
    to.events.clone_from(&from.events);
}

/// Describes what is missing from the view model. Fails if essential objects are missing.
fn warnings(snapshot: &Snapshot) -> anyhow::Result<BTreeMap<String, String>> {
    let mut warnings = BTreeMap::new();
    for listing in &snapshot.listings {
        let plural = listing.kind.resource.name.plural;
        match (&listing.failure, listing.kind.resource.need) {
            (Some(Failure::Unauthorized(reason) | Failure::Refused(reason)), Need::Essential) => {
                bail!("The API server denied the request to list {plural}: {reason}")
            }
            (Some(Failure::NotServed), Need::Essential) => {
                bail!("The API server does not serve {plural}.")
            }
            (Some(Failure::Unreachable(reason)), Need::Essential) if !listing.is_listed => {
                bail!("The API server is not responding: {reason}")
            }
            (Some(Failure::Unreachable(reason)), Need::Essential | Need::Expected) => {
                let text =
                    format!("This is the last known state. The API server is not responding: {reason}");
                warnings.entry(API_WARNING.to_string()).or_insert(text);
            }
            (Some(Failure::Unauthorized(reason) | Failure::Refused(reason)), Need::Expected) => {
                warnings.insert(plural.to_string(), format!("Not shown: {reason}"));
            }
            _ => {}
        }
    }

    Ok(warnings)
}

fn routing(snapshot: &Snapshot) -> Routing {
    let mut routes = Vec::new();
    for kind in RouteKind::ALL {
        routes.extend(snapshot.all(kind.resource()).map(|route| (kind, route)));
    }

    Routing {
        ingresses: snapshot.all(INGRESSES.resource().name).collect(),
        classes: snapshot.all(INGRESS_CLASSES.resource().name).collect(),
        gateways: snapshot.all(GATEWAYS).collect(),
        routes,
        listener_sets: snapshot.all(LISTENER_SETS).collect(),
    }
}

fn build_view_model(
    objects: Objects,
    routing: &Routing,
    routes: RoutingObjects,
    tiers: Tiers,
    inventory: Inventory,
    AgentReports { reports, evidence }: AgentReports,
    old: ViewModel,
) -> ViewModel {
    let inventory = inventory.with_tiers(tiers.clone());
    let survey = Survey::with_inventory(objects, routes, inventory, reports, evidence);
    let features = survey
        .feature_states()
        .map(|state| (state.to_string(), state.to_string()));

    let cluster = survey.cluster();
    let entry_points = entry_points(cluster, routing);
    let agents = survey
        .agents
        .iter()
        .map(|(node, report)| (node.clone(), AgentRow::from_report(report)));

    let mut policies = BTreeMap::new();
    if let Some(matrix) = policy_matrix(cluster, &tiers, old.policies.get(MATRIX)) {
        policies.insert(MATRIX.to_string(), matrix);
    }

    ViewModel {
        services: Arc::new(services::services(cluster)),
        nodes: Arc::new(services::nodes(cluster)),
        agents: Arc::new(agents.collect()),
        problems: Arc::new(problems(survey.findings())),
        features: Arc::new(features.collect()),
        entry_points: Arc::new(entry_points),
        policies: Arc::new(policies),
        ..old
    }
}
