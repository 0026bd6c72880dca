//! The phases of the load. All clients are futures of one thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use axum::body::Body;
use futures::StreamExt as _;
use futures::future::join_all;
use http::Method;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::Settings;
use super::actions::{Action, StoredObject};
use super::cases::{Case, Outcome, Search, Verb};
use super::extensions::Extensions;
use super::fixtures::{self, Worker};
use super::shapes::{self, Target};
use super::tally::Statistics;
use crate::bounds::client::{Api, Client, Connection, Reply, Request};

/// The server keeps its objects in memory by design. These and [`CHURNED_MAX`] more make about 30 MB.
const STORED_BYTES_MAX: usize = 22_000_000;
const CHURNED_MAX: usize = 3;
/// The stalled requests of each client.
const STALLS: usize = 4;
/// This is twice the server's own timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a client repeats a request that the server is too busy for.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
/// A size that times out this often counts as too large.
const TIMEOUTS_MAX: usize = 3;
/// This much of a response is enough for the message of an error.
const RESPONSE_PREFIX_BYTES: usize = 400;

pub(super) struct Load<'a> {
    settings: &'a Settings,
    statistics: &'a Statistics,
    admin: Api,
    workers: Vec<Worker>,
    cases: Vec<Case>,
    actions: Vec<Action>,
    versions: BTreeMap<Target, Value>,
    extensions: Arc<Extensions>,
    stored: Vec<StoredObject>,
    churn_slots: Semaphore,
    /// A counter that makes names unique.
    created: Cell<usize>,
    random: StdRng,
}

/// A unit of work for a client.
#[derive(Debug, Clone, Copy)]
enum Job<'a> {
    Send(&'a Case, usize),
    /// The number selects the object or case that the action applies to.
    Act(Action, usize),
}

impl<'a> Load<'a> {
    pub(super) async fn prepare(
        settings: &'a Settings,
        statistics: &'a Statistics,
        client: &Client,
    ) -> Result<Self> {
        let admin = Api::new(client.clone());
        fixtures::create_namespace(&admin, "load").await?;
        let workers = fixtures::create_workers(client, &admin, settings.clients).await?;
        let versions = fixtures::create_objects(&admin).await?;
        let extensions = Extensions::start(&admin, settings.bytes_max.min(16 << 20)).await?;

        let mut random = StdRng::seed_from_u64(settings.seed);
        let mut actions = Action::ALL.to_vec();
        actions.retain(|action| settings.selects(&action.to_string()));
        actions.shuffle(&mut random);

        Ok(Self {
            settings,
            statistics,
            admin,
            workers,
            cases: select_cases(settings, &mut random),
            actions,
            versions,
            extensions,
            stored: Vec::new(),
            churn_slots: Semaphore::new(CHURNED_MAX),
            created: Cell::new(0),
            random,
        })
    }

    /// The clients share the cases, and find the largest accepted size of each.
    pub(super) async fn find_limits(&self) {
        let queue = RefCell::new(self.cases.iter().collect::<Vec<_>>());
        let searches = self.workers.iter().map(async |worker| {
            while let Some(case) = take_case(&queue, worker) {
                self.search(worker, case).await;
            }
        });
        join_all(searches).await;
    }

    async fn search(&self, worker: &Worker, case: &Case) {
        let mut search = Search::new(case.shape.bytes_min(), self.bytes_max(case));
        let mut timeouts = 0;
        let mut last_progress = Instant::now();

        while let Some(bytes) = search.next_size() {
            match self.send_case(worker, case, bytes).await {
                Outcome::Accepted => search.accepted = Some(bytes),
                Outcome::TooLarge => search.refused = Some(bytes),
                Outcome::TimedOut if timeouts + 1 == TIMEOUTS_MAX => search.refused = Some(bytes),
                Outcome::TimedOut => {
                    timeouts += 1;
                    continue;
                }
                Outcome::Throttled if last_progress.elapsed() < RETRY_TIMEOUT => continue,
                Outcome::Throttled => {
                    self.statistics
                        .fail(&case.name, format!("{bytes} bytes always get 429"));
                    break;
                }
                Outcome::Unexpected => break,
            }

            timeouts = 0;
            last_progress = Instant::now();
        }

        case.accepted.set(search.accepted);
    }

    fn bytes_max(&self, case: &Case) -> usize {
        case.shape.bytes_max.min(self.settings.bytes_max)
    }

    /// Stores one object of each shape, while there is room.
    pub(super) async fn store_objects(&mut self) -> usize {
        let tenant = &self.workers[0];
        let mut stored = Vec::new();
        let mut total = 0;
        for (case, bytes) in self.storable_cases() {
            // A Deployment is stored twice, because its ReplicaSet is just as large.
            let copies = if case.shape.target == Target::Deployment {
                2
            } else {
                1
            };
            if total + copies * (3 << 19) > STORED_BYTES_MAX {
                continue;
            }

            let name = self.unique_name();
            let reply = self
                .send_with_retries(tenant, "store", &case.creation(&name, bytes))
                .await;
            if let Some(reply) = reply
                && reply.is_success()
            {
                total += copies * reply.length;
                stored.push(StoredObject {
                    target: case.shape.target,
                    name,
                });
            }
        }

        self.stored = stored;
        total
    }

    /// The cases that create large objects, with sizes that leave room for small changes.
    fn storable_cases(&self) -> Vec<(&Case, usize)> {
        let cases = self.cases.iter().filter(|case| case.is_storable());
        cases
            .filter_map(|case| Some((case, case.accepted.get()? / 50 * 49)))
            .collect()
    }

    fn unique_name(&self) -> String {
        self.created.set(self.created.get() + 1);
        format!("large-{}", self.created.get())
    }

    /// All clients do the same at once: each action, and then the cases until the time is up. `report` gets
    /// the name of each burst at its end.
    pub(super) async fn burst(&mut self, report: impl Fn(&str)) {
        for action in self.actions.clone() {
            let choice = self.random.random_range(0..1 << 16);
            // Together, the clients cover all stored objects.
            let clients = self.workers.iter().zip(choice..);
            join_all(clients.map(|(worker, choice)| self.run(worker, Job::Act(action, choice)))).await;

            // The server may have refused the whole burst while it was still busy with the previous one.
            let name = action.to_string();
            let deadline = Instant::now() + crate::bounds::TIMEOUT;
            while !self.statistics.is_accepted(&name)
                && self.is_applicable(action)
                && Instant::now() < deadline
            {
                self.run(&self.workers[0], Job::Act(action, choice)).await;
                if !self.statistics.failures(false).is_empty() {
                    break;
                }
            }

            report(&name);
        }

        let deadline = Instant::now() + self.settings.duration;
        for case in &self.cases {
            if let Some(bytes) = case.accepted.get()
                && Instant::now() < deadline
            {
                let job = Job::Send(case, bytes);
                join_all(self.workers.iter().map(|worker| self.run(worker, job))).await;
                report(&case.name);
            }
        }
    }

    fn is_applicable(&self, action: Action) -> bool {
        action == Action::DeleteNamespace || !self.stored.is_empty()
    }

    /// Each client follows its own random sequence, until the time is up and `is_done`.
    pub(super) async fn mix(&mut self, is_done: impl Fn() -> bool) {
        let seeds: Vec<u64> = self.workers.iter().map(|_| self.random.random()).collect();
        let deadline = Instant::now() + self.settings.duration;
        let clients = self.workers.iter().zip(seeds).map(async |(worker, seed)| {
            let mut random = StdRng::seed_from_u64(seed);
            while Instant::now() < deadline || !is_done() {
                if let Some(job) = self.random_job(&mut random) {
                    self.run(worker, job).await;
                }
                // A job returns at once if none of the selected cases applies to it.
                sleep(Duration::from_millis(10)).await;
            }
        });
        join_all(clients).await;
    }

    fn random_job(&self, random: &mut StdRng) -> Option<Job<'_>> {
        if random.random_bool(0.3) {
            let action = *self.actions.choose(random)?;
            return Some(Job::Act(action, random.random_range(0..1 << 16)));
        }

        let case = self.cases.choose(random)?;
        let bytes = match case.accepted.get() {
            Some(accepted) if random.random_bool(0.7) => accepted,
            _ => self.bytes_max(case) >> random.random_range(0..4),
        };
        Some(Job::Send(case, bytes))
    }

    async fn run(&self, worker: &Worker, job: Job<'_>) {
        match job {
            Job::Send(case, bytes) if worker.is_tenant || !case.needs_role() => {
                self.send_case(worker, case, bytes).await;
            }
            Job::Act(action @ (Action::StalledUpload | Action::StalledChunkedUpload), _) => {
                self.stall_uploads(worker, action).await;
            }
            Job::Act(action, choice) if worker.is_tenant => self.run_action(worker, action, choice).await,
            // A user without roles sends what it can.
            Job::Send(_, choice) | Job::Act(_, choice) => {
                let reviews: Vec<&Case> = self.cases.iter().filter(|case| !case.needs_role()).collect();
                if let Some(case) = reviews.get(choice % reviews.len().max(1))
                    && let Some(bytes) = case.accepted.get()
                {
                    self.send_case(worker, case, bytes).await;
                }
            }
        }
    }

    async fn send_case(&self, worker: &Worker, case: &Case, bytes: usize) -> Outcome {
        let request = case.request(bytes, self.versions.get(&case.shape.target));
        let Some(reply) = self
            .statistics
            .count(&case.name, exchange(worker, &request))
            .await
        else {
            return Outcome::Unexpected;
        };
        drop(request);

        let outcome = case.outcome(&reply);
        match outcome {
            Outcome::Accepted => self.statistics.accept(&case.name, bytes),
            Outcome::Unexpected => self
                .statistics
                .fail(&case.name, format!("{bytes} bytes: {}", reply.summary())),
            Outcome::Throttled => back_off().await,
            Outcome::TooLarge | Outcome::TimedOut => {}
        }
        outcome
    }

    async fn run_action(&self, worker: &Worker, action: Action, choice: usize) {
        let name = action.to_string();
        if action == Action::DeleteNamespace {
            match self.delete_namespace().await {
                Ok(()) => self
                    .statistics
                    .accept(&name, self.settings.bytes_max.min(16 << 20)),
                Err(error) => self.statistics.fail(&name, format!("{error:#}")),
            }
        } else if action == Action::Churn {
            self.churn(worker, choice).await;
        } else if let Some(stored) = self.stored.get(choice % self.stored.len().max(1))
            && let Some(request) = action.request(stored)
        {
            if action.stalls_reading() {
                self.stall_reads(worker, &name, &request).await;
            } else if let Some(reply) = self.statistics.count(&name, exchange(worker, &request)).await {
                // The first apply gives every field an owner, for which an object at the limit has no room.
                let lacks_room = action == Action::SmallApply && reply.status == 413;
                if !lacks_room {
                    self.check_reply(&name, &reply).await;
                }
            }
        }
    }

    /// Counts a request that must succeed unless the server is busy.
    async fn count(&self, name: &str, exchange: impl Future<Output = Result<Reply>>) -> Option<Reply> {
        let reply = self.statistics.count(name, exchange).await?;
        self.check_reply(name, &reply).await;
        Some(reply)
    }

    async fn check_reply(&self, name: &str, reply: &Reply) {
        if reply.is_success() {
            self.statistics.accept(name, reply.length);
        } else if reply.is_busy() {
            back_off().await;
        } else {
            self.statistics.fail(name, reply.summary());
        }
    }

    /// Repeats a write while it is throttled. One that timed out may have been applied.
    async fn send_with_retries(&self, worker: &Worker, name: &str, request: &Request) -> Option<Reply> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while Instant::now() < deadline {
            let reply = self.count(name, exchange(worker, request)).await?;
            if reply.status != 429 {
                return Some(reply);
            }
        }

        self.statistics.fail(name, "it always gets 429".to_string());
        None
    }

    async fn churn(&self, worker: &Worker, choice: usize) {
        let storable_cases = self.storable_cases();
        let Some((case, bytes)) = storable_cases.get(choice % storable_cases.len().max(1)) else {
            return;
        };
        let Ok(_slot) = self.churn_slots.try_acquire() else {
            return;
        };

        let row = Action::Churn.to_string();
        let name = self.unique_name();
        let path = format!("{}/{name}", case.shape.target.collection());

        let created = self
            .send_with_retries(worker, &row, &case.creation(&name, *bytes))
            .await;

        if created.is_some_and(|reply| reply.is_success()) {
            // Each revision is another copy for the watches and their history.
            for revision in 0..5 {
                let patch = json!({"metadata": {"labels": {"revision": revision.to_string()}}});
                let request = Request::json(Method::PATCH, &path, &patch);
                self.count(&row, exchange(worker, &request)).await;
            }
        }

        let deleted = self
            .admin
            .send_with_retries(&Request::new(Method::DELETE, path))
            .await;
        match deleted {
            Ok(reply) if reply.is_success() || reply.status == 404 => {}
            Ok(reply) => self.statistics.fail(&row, reply.summary()),
            Err(error) => self.statistics.fail(&row, format!("{error:#}")),
        }
    }

    async fn delete_namespace(&self) -> Result<()> {
        let name = self.unique_name();
        fixtures::create_namespace(&self.admin, &name).await?;
        let deletion = Request::new(Method::DELETE, format!("/api/v1/namespaces/{name}"));
        self.admin.call(&deletion).await?;

        crate::bounds::until("the server lists the objects of the APIService", async || {
            ensure!(self.extensions.has_listed(&name), "not in {name}");
            Ok(())
        })
        .await
    }

    /// Reads only the heads of several responses, waits, and disconnects.
    async fn stall_reads(&self, worker: &Worker, name: &str, request: &Request) {
        let readers = self
            .connect_many(worker, name)
            .await
            .into_iter()
            .map(async |mut connection| {
                let reading = async {
                    let response = timeout(REQUEST_TIMEOUT, connection.send_streaming(request)).await??;
                    if !response.status().is_success() {
                        return Reply::read(response, RESPONSE_PREFIX_BYTES).await;
                    }

                    sleep(self.settings.stall).await;
                    Ok(Reply {
                        status: response.status().as_u16(),
                        body: Vec::new(),
                        length: 0,
                    })
                };
                self.count(name, reading).await;
            });
        join_all(readers).await;
    }

    /// Sends several reviews except for their last byte, waits, and completes them.
    async fn stall_uploads(&self, worker: &Worker, action: Action) {
        let name = action.to_string();
        // Trailing spaces make a large body that no limit on its content refuses.
        let review = Target::Review.base("").to_string();
        let spaces = shapes::repeat(b" ", shapes::BODY_BYTES_MAX.min(self.settings.bytes_max));
        let mut request = Request::new(Method::POST, Target::Review.collection());
        if action == Action::StalledUpload {
            let length = review.len() + spaces.len() + 1;
            request = request.with_header("content-length", &length.to_string());
        }

        let stall = self.settings.stall;
        let uploads = self
            .connect_many(worker, &name)
            .await
            .into_iter()
            .map(async |mut connection| {
                let start = futures::stream::iter([review.clone().into(), spaces.clone()]);
                let end = futures::stream::once(async move {
                    sleep(stall).await;
                    " ".into()
                });
                let body = Body::from_stream(start.chain(end).map(Ok::<_, Infallible>));

                let upload = async {
                    let response =
                        timeout(REQUEST_TIMEOUT, connection.send_streaming_with(&request, body)).await??;
                    Reply::read(response, RESPONSE_PREFIX_BYTES).await
                };
                self.count(&name, upload).await;
            });

        join_all(uploads).await;
    }

    /// Streams of one connection for HTTP/2, and separate connections otherwise.
    async fn connect_many(&self, worker: &Worker, name: &str) -> Vec<Connection> {
        let mut connections: Vec<Connection> = Vec::new();
        for _ in 0..STALLS {
            if let Some(stream) = connections.first().and_then(Connection::share) {
                connections.push(stream);
                continue;
            }

            match worker.client.connect(worker.protocol).await {
                Ok(connection) => connections.push(connection),
                Err(error) => self.statistics.fail(name, format!("{error:#}")),
            }
        }
        connections
    }
}

/// The cases in a seeded order. Each shape keeps its creation, which stores the objects for the actions.
fn select_cases(settings: &Settings, random: &mut StdRng) -> Vec<Case> {
    let mut cases = Vec::new();
    for (index, shape) in shapes::all().iter().enumerate() {
        let mut verbs = super::cases::verbs(shape);
        verbs.shuffle(random);
        for (position, verb) in verbs.into_iter().enumerate() {
            let case = Case::new(index, shape, verb);
            let is_sampled = position < settings.verbs_max || (verb == Verb::Create && case.is_storable());
            if is_sampled && settings.selects(&case.name) {
                cases.push(case);
            }
        }
    }

    cases.shuffle(random);
    cases
}

fn take_case<'a>(queue: &RefCell<Vec<&'a Case>>, worker: &Worker) -> Option<&'a Case> {
    let mut queue = queue.borrow_mut();
    let position = queue
        .iter()
        .position(|case| worker.is_tenant || !case.needs_role())?;
    Some(queue.remove(position))
}

/// One request on a new connection.
async fn exchange(worker: &Worker, request: &Request) -> Result<Reply> {
    let exchange = async {
        let mut connection = worker.client.connect(worker.protocol).await?;
        Reply::read(connection.send_streaming(request).await?, RESPONSE_PREFIX_BYTES).await
    };
    let reply = timeout(REQUEST_TIMEOUT, exchange).await.context("no response")?;
    reply.with_context(|| format!("{:?}", worker.protocol))
}

/// Waits as long as `Retry-After` usually asks for.
async fn back_off() {
    sleep(Duration::from_secs(1)).await;
}
