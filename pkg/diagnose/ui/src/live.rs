//! Keeps the view model ([`Picture`]) of one viewer up to date.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use svcnet_agent_api::Agents;
use svcnet_ingress::gateway_view::{GATEWAYS, LISTENER_SETS, RouteKind};
use svcnet_status::{Inventory, InventoryReader, RoutingObjects, Survey};
use svcnet_why::Cluster;
use svcnet_why::gather::balancing::{self, Balancing};
use svcnet_why::gather::kinds::{INGRESSES, POLICIES, SERVICES};
use svcnet_why::gather::loader::{Failure, Need};
use svcnet_why::gather::{Objects, Settings, workloads};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::MissedTickBehavior;

use crate::address_book::AddressBook;
use crate::entrances::{Routing, entrances};
use crate::node_paths::AgentRow;
use crate::observations::observed;
use crate::picture::Picture;
use crate::policy_matrix::policy_matrix;
use crate::problems::problems;
use crate::samples::{AgentReports, INTERVAL_MIN, Samples, Wanted};
use crate::services;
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
const WORKLOADS_FACTOR: u32 = 20;

/// The minimum pause between two reads of the [`Inventory`]. [`WORKLOADS_FACTOR`] applies too.
const INVENTORY_PAUSE_MIN: Duration = Duration::from_secs(10);
const INVENTORY_PAUSE_MAX: Duration = Duration::from_secs(120);
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(30);

const MATRIX: &str = "matrix";

/// The latest picture. An error is stored as its message, because the channel's values must be cloneable.
type Latest = Result<Arc<Picture>, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Display {
    Terminal,
    Browser,
}

/// The live state for one viewer. Dropping it stops all work.
pub(crate) struct Live {
    pictures: watch::Receiver<Latest>,
    _tasks: JoinSet<()>,
}

impl Live {
    /// Starts updates for a terminal, which shows no status codes, flows or drops.
    pub(crate) fn start(client: kube::Client) -> Self {
        Self::start_for(client, Display::Terminal)
    }

    pub(crate) fn start_for(client: kube::Client, display: Display) -> Self {
        let (sender, pictures) = watch::channel(Ok(Arc::default()));
        let (inventories, inventory) = watch::channel(None);
        let mut tasks = JoinSet::new();
        tasks.spawn(follow_inventory(
            InventoryReader::new(client.clone()),
            inventories,
        ));

        let builder = Builder {
            inventories: inventory,
            inventory: Inventory::default(),
            watches: Watches::start(&client),
            samples: Samples::new(Agents::new(client.clone())),
            client,
            display,
            book: None,
            balancing: None,
            workloads: None,
            picture: Picture::default(),
        };
        tasks.spawn(async move {
            if let Err(error) = builder.run(&sender).await {
                _ = sender.send(Err(error.to_string()));
            }
        });

        Self {
            pictures,
            _tasks: tasks,
        }
    }

    /// Waits for a newer picture. Fails if the API cannot be read at the start, or when the user may no
    /// longer read it.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Arc<Picture>> {
        self.pictures
            .changed()
            .await
            .context("cannot compute the dashboard state")?;

        self.pictures
            .borrow_and_update()
            .clone()
            .map_err(|text| anyhow!(text))
    }
}

/// Reads the inventory periodically, in a task of its own, so that a slow list does not delay the picture.
async fn follow_inventory(reader: InventoryReader, inventories: watch::Sender<Option<Inventory>>) {
    loop {
        let begun = Instant::now();
        if let Ok(inventory) = tokio::time::timeout(INVENTORY_TIMEOUT, reader.read()).await {
            inventories.send_replace(Some(inventory));
        }

        let pause = begun.elapsed() * WORKLOADS_FACTOR;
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
    display: Display,
    /// Set only for a browser whose user may list Pods and NetworkPolicies.
    book: Option<Arc<AddressBook>>,
    balancing: Option<CachedBalancing>,
    workloads: Option<Workloads>,
    inventories: watch::Receiver<Option<Inventory>>,
    /// The last inventory that arrived while the API was reachable.
    inventory: Inventory,
    picture: Picture,
}

impl Builder {
    async fn run(mut self, pictures: &watch::Sender<Latest>) -> anyhow::Result<()> {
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

            let mut took = Duration::ZERO;
            let is_stale = self
                .workloads
                .as_ref()
                .is_some_and(|known| known.expires < Instant::now());
            let has_new_inventory = self.inventories.has_changed().unwrap_or_default();
            if !is_tick
                || is_stale
                || has_new_inventory
                || self.samples.has_new_reports()
                || self.balancing.is_none()
            {
                self.picture.warnings = Arc::new(warnings(&snapshot)?);
                took = self.update(snapshot).await?;
            }

            if is_tick {
                self.picture.traffic = Arc::new(self.samples.traffic());
                took += self.update_observations().await?;
                self.picture.sample += 1;
            }

            _ = pictures.send(Ok(Arc::new(self.picture.clone())));
            tokio::time::sleep(PAUSE_MIN.max(took * PAUSE_FACTOR)).await;
        }
    }

    /// Recomputes the picture, and returns the time that this took.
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

        let may_list_policies = !matches!(
            snapshot.failure(POLICIES.resource().name),
            Some(Failure::Refused(_))
        );
        let begun = Instant::now();
        let mut objects = spawn_blocking(move || {
            // Freeing a large snapshot takes too long for a worker.
            drop(snapshot);
            Objects::take(&mut listings, balancing, Settings::default())
        })
        .await??;
        if self.display == Display::Browser {
            objects = self.update_address_book(objects, may_list_policies).await?;
        }
        let assembling = begun.elapsed();

        if objects.pods_refused.is_none() {
            self.add_workloads(&mut objects.cluster, is_reachable).await;
        }

        self.samples.follow(
            &objects.cluster,
            !routing.ingresses.is_empty() || !routing.routes.is_empty(),
        );

        let reports = self.samples.reports();
        let old = self.picture.clone();
        let begun = Instant::now();
        let inventory = self.inventory.clone();
        self.picture =
            spawn_blocking(move || picture(objects, &routing, routes, inventory, reports, old)).await?;
        Ok(assembling + begun.elapsed())
    }

    async fn update_address_book(
        &mut self,
        objects: Objects,
        may_list_policies: bool,
    ) -> anyhow::Result<Objects> {
        let (objects, book, wanted) = spawn_blocking(move || {
            let is_permitted = objects.pods_refused.is_none() && may_list_policies;
            let book = if is_permitted {
                Some(AddressBook::of(&objects.cluster))
            } else {
                None
            };
            let wanted = Wanted {
                flows: book.as_ref().map(|book| Arc::new(book.query())),
                has_policies: !objects.cluster.policies.is_empty(),
            };
            (objects, book, wanted)
        })
        .await?;

        self.book = book.map(Arc::new);
        self.samples.observe(wanted);
        Ok(objects)
    }

    /// Recomputes the observations, and returns the time that this took.
    async fn update_observations(&mut self) -> anyhow::Result<Duration> {
        if self.display == Display::Terminal {
            return Ok(Duration::ZERO);
        }

        let begun = Instant::now();
        let nodes = self.samples.observations();
        let book = self.book.clone();
        let observed = spawn_blocking(move || observed(&nodes, book.as_deref())).await?;

        self.picture.responses = Arc::new(observed.responses);
        self.picture.flows = Arc::new(observed.flows);
        self.picture.gaps = Arc::new(observed.gaps);
        Ok(begun.elapsed())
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

        if let Some(known) = &self.workloads
            && (known.is_fresh_for(&services) || !is_reachable)
        {
            copy_workloads(&known.cached, cluster);
            return;
        }

        let begun = Instant::now();
        let mut cached = Cluster::default();
        workloads::read(&self.client, cluster).await;
        copy_workloads(cluster, &mut cached);

        let expires = Instant::now() + WORKLOADS_TTL.max(begun.elapsed() * WORKLOADS_FACTOR);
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

/// Describes what is missing from the picture. Fails if essential objects are missing.
fn warnings(snapshot: &Snapshot) -> anyhow::Result<BTreeMap<String, String>> {
    let mut warnings = BTreeMap::new();
    for listing in &snapshot.listings {
        let plural = listing.kind.resource.name.plural;
        match (&listing.failure, listing.kind.resource.need) {
            (Some(Failure::Refused(why)), Need::Essential) => {
                bail!("The API server denied the request to list {plural}: {why}")
            }
            (Some(Failure::NotServed), Need::Essential) => {
                bail!("The API server does not serve {plural}.")
            }
            (Some(Failure::Unreachable(why)), Need::Essential) if !listing.is_listed => {
                bail!("The API server is not responding: {why}")
            }
            (Some(Failure::Unreachable(why)), Need::Essential | Need::Expected) => {
                let text = format!("This is the last known state. The API server is not responding: {why}");
                warnings.entry(String::new()).or_insert(text);
            }
            (Some(Failure::Refused(why)), Need::Expected) => {
                warnings.insert(plural.to_string(), format!("Not shown: {why}"));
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
        gateways: snapshot.all(GATEWAYS).collect(),
        routes,
        listener_sets: snapshot.all(LISTENER_SETS).collect(),
    }
}

fn picture(
    objects: Objects,
    routing: &Routing,
    routes: RoutingObjects,
    inventory: Inventory,
    AgentReports { reports, evidence }: AgentReports,
    old: Picture,
) -> Picture {
    let survey = Survey::with_inventory(objects, routes, inventory, reports, evidence);
    let features = survey
        .feature_states()
        .map(|state| (state.to_string(), state.to_string()));
    let cluster = survey.cluster();
    let entrances = entrances(cluster, routing);
    let agents = survey
        .agents
        .iter()
        .map(|(node, report)| (node.clone(), AgentRow::of(report)));

    let mut policies = BTreeMap::new();
    if let Some(matrix) = policy_matrix(cluster, old.policies.get(MATRIX)) {
        policies.insert(MATRIX.to_string(), matrix);
    }

    Picture {
        services: Arc::new(services::services(cluster)),
        nodes: Arc::new(services::nodes(cluster)),
        agents: Arc::new(agents.collect()),
        problems: Arc::new(problems(survey.findings())),
        features: Arc::new(features.collect()),
        entrances: Arc::new(entrances),
        policies: Arc::new(policies),
        ..old
    }
}
