//! API aggregation, as in kube-aggregator: APIServices delegate group versions to extension API servers.
//!
//! | module | content |
//! |---|---|
//! | [`local`] | the APIServices of the group versions that this server provides itself |
//! | [`remote`] | an extension API server, and how requests are sent to it |
//! | [`availability`] | one task per remote APIService: probes it and maintains the condition `Available` |
//! | [`objects`] | watches the objects of extension API servers, for garbage collection and quotas |
//! | [`metadata`] | reduces those objects to their metadata while they arrive |
//! | [`priority`] | the order of groups and versions |
//! | [`resource`] | the entries of discovery documents |
//!
//! Discovery reads only the cached results of the probes, so it never waits for a backend. Requests are
//! forwarded by `handlers::proxy::aggregated`.

mod availability;
mod condition;
mod local;
mod metadata;
pub(crate) mod objects;
mod priority;
mod remote;
mod resource;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use svcnet_api::Kind;
use svcnet_api::registry::by_resource;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::task::spawn;
use svcnet_sync::RwLock;
use tokio_util::sync::CancellationToken;

pub(crate) use self::local::are_built_ins_registered;
pub(crate) use self::priority::{Api, METRICS_GROUP, METRICS_VERSION};
pub(crate) use self::remote::{Remote, set_identity};
pub(crate) use self::resource::Resource;
use crate::object::meta_text;
use crate::outbound::forward::Forwarder;
use crate::pki::{Authority, FrontProxy};
use crate::reconcile::{RETRY_MAX, RETRY_MIN, next_change};
use crate::registry::Registry;

/// Minimum interval between passes, each of which reads all APIServices: a chart creates many CRDs at once.
const PASS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Aggregator {
    pub(crate) front_proxy: FrontProxy,
    forwarder: Arc<Forwarder>,
    /// The APIServices that have a Service, by name.
    remotes: RwLock<BTreeMap<String, Arc<Remote>>>,
}

impl Aggregator {
    pub(crate) fn new(authority: &Authority) -> anyhow::Result<Self> {
        let front_proxy = FrontProxy::derive(authority)?;
        Ok(Self {
            forwarder: Arc::new(Forwarder::new(front_proxy.client.clone())),
            front_proxy,
            remotes: RwLock::default(),
        })
    }

    /// Loads the APIServices before the first request is served. [`run`] retries and logs failed writes.
    pub(crate) async fn start(&self, registry: &Registry) {
        self.load(registry);
        _ = local::reconcile(registry, local::Pass::First).await;
    }

    /// The extension API server of a group version. Built-in groups never have one.
    pub(crate) fn remote(&self, group: &str, version: &str) -> Option<Arc<Remote>> {
        self.remotes
            .read()
            .values()
            .find(|remote| remote.api.is(group, version))
            .filter(|remote| !remote.is_ignored)
            .cloned()
    }

    pub(crate) fn remotes(&self) -> Vec<Arc<Remote>> {
        self.remotes
            .read()
            .values()
            .filter(|remote| !remote.is_ignored)
            .cloned()
            .collect()
    }

    /// All group versions in the order of discovery. `custom` are the catalog's custom kinds.
    pub(crate) fn apis(&self, custom: &[&Kind]) -> Vec<Api> {
        // A remote API takes precedence over custom kinds, and over the built-in resource metrics.
        let mut apis: Vec<Api> = self.remotes().iter().map(|remote| remote.api.clone()).collect();
        for api in [Api::metrics()].into_iter().chain(Api::local(custom)) {
            if !apis.iter().any(|other| other.is(&api.group, &api.version)) {
                apis.push(api);
            }
        }

        priority::sort(&mut apis);
        apis
    }

    /// Updates the table from the store. A `Remote` is replaced only if its spec has changed.
    fn load(&self, registry: &Registry) {
        let mut before = self.remotes.read().clone();
        let mut after = BTreeMap::new();
        for object in registry.objects(local::api_services(), None) {
            if object["spec"]["service"].is_null() {
                continue;
            }

            let name = meta_text(&object, "name");
            let is_unchanged = before
                .get(name)
                .is_some_and(|remote| remote.matches_spec(&object));
            let remote = if is_unchanged && let Some(remote) = before.remove(name) {
                remote
            } else {
                Arc::new(Remote::new(&object, self.forwarder.clone()))
            };
            after.insert(name.to_string(), remote);
        }

        *self.remotes.write() = after;
        for replaced in before.values() {
            replaced.cancellation.cancel();
        }
    }

    /// Starts a probing task for each remote APIService that has none.
    fn start_probes(&self, registry: &Arc<Registry>, shutdown: &CancellationToken) {
        for remote in self.remotes.read().values() {
            if !remote.claim_probing() {
                continue;
            }

            let probing = availability::run(registry.clone(), remote.clone());
            let probing = remote.cancellation.clone().run_until_cancelled_owned(probing);
            spawn(shutdown.clone().run_until_cancelled_owned(probing));
        }
    }
}

/// Follows APIServices and CustomResourceDefinitions until shutdown.
pub(crate) async fn run(registry: Arc<Registry>, aggregator: Arc<Aggregator>, shutdown: CancellationToken) {
    let definitions = by_resource("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);

    let sync_loop = async {
        loop {
            let changed = next_change(&registry, &[local::api_services(), definitions]);
            let revision = registry.catalog.revision();
            aggregator.load(&registry);
            aggregator.start_probes(&registry, &shutdown);

            if let Err(error) = local::reconcile(&registry, local::Pass::Later).await {
                let delay = backoff.failed("cannot update the local APIServices, retrying", &error.message);
                _ = tokio::time::timeout(delay, changed).await;
                tokio::time::sleep(PASS_INTERVAL).await;
                continue;
            }
            backoff.reset();

            // The catalog may follow the store with a delay.
            tokio::time::sleep(PASS_INTERVAL).await;
            if registry.catalog.revision() == revision {
                changed.await;
            }
        }
    };
    shutdown.run_until_cancelled(sync_loop).await;
}
