//! A lab of one node with a Gateway. The lab's client host sends the requests, and is also every endpoint.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use nix::time::ClockId;
use nix::unistd::Pid;
use svcnet_e2e::{Lab, until};
use svcnet_netlink::netns::NetNs;
use tokio::runtime::Runtime;

use super::Plan;
use super::objects::{self, ENDPOINT_CIDR, Kind, Object, PORTS, Route};
use super::traffic::{self, Client, Response, TIMEOUT};

const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 11);
const CLIENT_ADDRESS: &str = "172.30.0.100";
/// Concurrent writes.
const WRITERS: usize = 16;
/// svcnet counts as idle if it uses less than [`IDLE_SHARE_MAX`] of a core for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(150);
const IDLE_SHARE_MAX: f64 = 0.03;
/// The longest delay of work after a change: recording claims, collecting problems, evicting metrics.
const DEFERRED_WORK_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Cluster {
    client: kube::Client,
    runtime: Runtime,
    node: NetNs,
    outside: NetNs,
    gateway_address: Ipv4Addr,
    /// The process with the API server, the controllers and all roles.
    pub(super) pid: u32,
    _lab: Lab,
}

/// The result of one change.
pub(super) struct Propagation {
    /// The time from sending the write to the first response that reflects it.
    pub(super) seconds: f64,
    pub(super) failures: u32,
}

impl Cluster {
    pub(super) fn start(plan: &Plan) -> Result<Self> {
        let lab = Lab::up(&["--nodes=1"]);
        lab.exec(
            "client",
            &["ip", "route", "add", "local", ENDPOINT_CIDR, "dev", "lo"],
        )
        .text();
        lab.exec(
            "n1",
            &["ip", "route", "add", ENDPOINT_CIDR, "via", CLIENT_ADDRESS],
        )
        .text();

        let node = NetNs::open(&lab.namespace("n1"))?;
        let state = lab.state();
        let kubeconfig = Path::new(
            state["kubeconfig"]
                .as_str()
                .context("the lab has no kubeconfig")?,
        );
        // The worker inherits the namespace.
        let runtime = node.run(|| {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
        })??;
        let client = node.run(|| runtime.block_on(svcnet_runtime::connect::client(kubeconfig)))??;

        let mut cluster = Self {
            client,
            runtime,
            node,
            outside: NetNs::open(&lab.namespace("client"))?,
            gateway_address: NODE_ADDRESS,
            pid: crate::lab::pid(&lab, "n1")?,
            _lab: lab,
        };
        cluster.start_backend()?;
        if plan.address_pool {
            cluster.apply(objects::address_pool())?;
        }
        cluster.apply([objects::gateway()])?;
        cluster.gateway_address = until("the Gateway has its address", || {
            let address = cluster.read_gateway_address()?;
            (!plan.address_pool || address != NODE_ADDRESS).then_some(address)
        });
        until("the Gateway listens", || cluster.connect(Kind::HttpRoute).ok());
        Ok(cluster)
    }

    /// Runs requests to the API in the node's namespace.
    pub(super) fn block_on<T: Send>(&self, body: impl AsyncFnOnce() -> Result<T> + Send) -> Result<T> {
        self.node.run(|| self.runtime.block_on(body()))?
    }

    pub(super) fn api(&self, object: &Object) -> Api<DynamicObject> {
        match &object.namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &object.resource),
            None => Api::all_with(self.client.clone(), &object.resource),
        }
    }

    pub(super) fn apply(&self, objects: impl IntoIterator<Item = Object> + Send) -> Result<()> {
        self.block_on(async move || {
            let writes = stream::iter(objects).map(async |object| self.apply_one(&object).await);
            writes.buffer_unordered(WRITERS).try_collect().await
        })
    }

    pub(super) fn delete(&self, routes: &[Route]) -> Result<()> {
        self.block_on(async || {
            let writes = stream::iter(routes).map(Route::object).map(async |object| {
                self.api(&object)
                    .delete(&object.name, &DeleteParams::default())
                    .await?;
                anyhow::Ok(())
            });
            writes.buffer_unordered(WRITERS).try_collect().await
        })
    }

    /// Creates routes with shared backends, and waits until all are served and have a status.
    pub(super) fn populate(&self, kind: Kind, routes: &[Route]) -> Result<()> {
        self.apply(objects::namespaces(routes))?;
        self.apply(objects::shared_backends(routes))?;
        self.apply(routes.iter().map(Route::object))?;
        self.wait_until_served(kind, routes)?;
        self.wait_for_statuses(kind)
    }

    /// Applies `object`, and waits until the response for `route` has changed from `previous`.
    pub(super) fn propagate(
        &self,
        client: &mut Client,
        object: &Object,
        route: &Route,
        previous: Response,
    ) -> Result<Propagation> {
        let response = client.get(route)?;
        ensure!(
            response == previous,
            "{} returns {response:?} before its change",
            object.name
        );

        self.node.run(|| {
            let start = Instant::now();
            self.runtime.block_on(self.apply_one(object))?;
            let failures = client.wait_for(route, previous)?;
            Ok(Propagation {
                seconds: start.elapsed().as_secs_f64(),
                failures,
            })
        })?
    }

    pub(super) fn connect(&self, kind: Kind) -> Result<Client> {
        let address = match kind {
            Kind::HttpRoute => self.gateway_address,
            Kind::Ingress => NODE_ADDRESS,
        };
        Client::connect(&self.outside, address)
    }

    pub(super) fn wait_until_served(&self, kind: Kind, routes: &[Route]) -> Result<()> {
        let mut client = until("the ingress listens", || self.connect(kind).ok());
        for route in routes {
            client.wait_for(route, Response::Status(404))?;
        }
        Ok(())
    }

    pub(super) fn wait_for_statuses(&self, kind: Kind) -> Result<()> {
        let api = Api::<DynamicObject>::all_with(self.client.clone(), &kind.resource());
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // A list is expensive, and would compete with the writes.
            self.wait_until_idle()?;
            let routes = self.block_on(async || Ok(api.list(&ListParams::default()).await?))?;
            if routes
                .iter()
                .all(|route| route.data.pointer(kind.status_pointer()).is_some())
            {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "some routes have no status");
        }
    }

    pub(super) fn wait_until_idle(&self) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while self.cpu_share(IDLE_WINDOW)? > IDLE_SHARE_MAX {
            ensure!(Instant::now() < deadline, "svcnet does not become idle");
        }
        Ok(())
    }

    /// The share of a core that svcnet uses during the next `window`.
    pub(super) fn cpu_share(&self, window: Duration) -> Result<f64> {
        let start = Instant::now();
        let before = self.cpu_seconds()?;
        sleep(window);
        Ok((self.cpu_seconds()? - before) / start.elapsed().as_secs_f64())
    }

    /// Reads the process's CPU clock, because a change takes less than one tick of `/proc/PID/stat`.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(self.pid.try_into()?))?;
        Ok(Duration::from(clock.now()?).as_secs_f64())
    }

    async fn apply_one(&self, object: &Object) -> Result<()> {
        self.api(object)
            .patch(
                &object.name,
                &PatchParams::apply("bench"),
                &Patch::Apply(object.manifest()),
            )
            .await
            .with_context(|| format!("apply {} {}", object.resource.kind, object.name))?;
        Ok(())
    }

    fn read_gateway_address(&self) -> Option<Ipv4Addr> {
        let gateway = objects::gateway();
        let stored = self
            .block_on(async || Ok(self.api(&gateway).get(&gateway.name).await?))
            .ok()?;
        stored
            .data
            .pointer("/status/addresses/0/value")?
            .as_str()?
            .parse()
            .ok()
    }

    fn start_backend(&self) -> Result<()> {
        let _runtime = self.runtime.enter();
        for port in PORTS {
            let listener = self
                .outside
                .run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))??;
            listener.set_nonblocking(true)?;
            tokio::spawn(traffic::serve(listener.try_into()?));
        }
        Ok(())
    }
}

/// Waits until the clusters have finished all work for earlier changes, including what they defer.
pub(super) fn settle(clusters: &[&Cluster]) -> Result<()> {
    clusters
        .iter()
        .try_for_each(|cluster| cluster.wait_until_idle())?;
    sleep(DEFERRED_WORK_DELAY);
    clusters.iter().try_for_each(|cluster| cluster.wait_until_idle())
}
