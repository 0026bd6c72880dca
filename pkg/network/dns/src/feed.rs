//! Updates the zone from the watches.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use svcnet_model::types::Pod;
use svcnet_runtime::{Change, Informers, Scope};
use tokio::sync::mpsc::Receiver;
use tokio::task::unconstrained;
use tokio_util::sync::CancellationToken;

use crate::config::PodRecords;
use crate::readiness::{Readiness, Step};
use crate::server::Publisher;
use crate::zone::View;

/// The maximum number of events for one change of the zone, so that a flood of events cannot delay the change
/// forever.
const BATCH_MAX: usize = 4096;

pub(crate) struct Watches {
    services: Receiver<Change<Service>>,
    slices: Receiver<Change<EndpointSlice>>,
    namespaces: Receiver<Change<Namespace>>,
    pods: Option<Receiver<Change<Pod>>>,
    synced_watches: SyncedWatches,
}

/// The watches that have delivered their first list.
#[derive(Default)]
struct SyncedWatches {
    services: bool,
    slices: bool,
    namespaces: bool,
    pods: bool,
}

impl SyncedWatches {
    fn all(&self) -> bool {
        self.services && self.slices && self.namespaces && self.pods
    }
}

impl Watches {
    pub(crate) fn subscribe(informers: &Informers, pods: PodRecords) -> Self {
        Self {
            services: informers.subscribe(Scope::default()),
            slices: informers.subscribe(Scope::default()),
            namespaces: informers.subscribe(Scope::default()),
            // Pod aliases need the watch even where names of pod addresses are not verified.
            pods: match pods {
                PodRecords::Disabled => None,
                PodRecords::Verified | PodRecords::Insecure => Some(informers.subscribe(Scope::default())),
            },
            synced_watches: SyncedWatches {
                pods: pods == PodRecords::Disabled,
                ..SyncedWatches::default()
            },
        }
    }

    /// Publishes a new zone after each batch of events, until shutdown.
    pub(crate) async fn run(
        mut self,
        publisher: Publisher,
        readiness: Readiness,
        shutdown: CancellationToken,
    ) {
        let mut view = View::default();
        readiness.mark_pending(Step::Sync);

        loop {
            let is_open = tokio::select! {
                () = shutdown.cancelled() => return,
                is_open = self.apply_next(&mut view) => is_open,
            };
            if !is_open {
                break;
            }

            let started = Instant::now();
            for _ in 0..BATCH_MAX {
                let applied = tokio::select! {
                    biased;
                    applied = unconstrained(self.apply_next(&mut view)) => applied,
                    () = ready(()) => false,
                };
                if !applied {
                    break;
                }
            }

            publish(&mut view, &self.synced_watches, &publisher, &readiness, started);
        }

        shutdown.cancelled().await;
    }

    /// Applies the next event to the view. Returns `false` if all watches are closed.
    async fn apply_next(&mut self, view: &mut View) -> bool {
        let pods = async {
            match &mut self.pods {
                Some(pods) => pods.recv().await,
                None => pending().await,
            }
        };

        tokio::select! {
            Some(change) = self.services.recv() => match change {
                Change::Reset(list) => {
                    self.synced_watches.services = true;
                    view.reset_services(list.iter().map(Arc::as_ref));
                }
                Change::Apply(service) => view.apply_service(&service),
                Change::Delete(service) => view.delete_service(&service),
            },
            Some(change) = self.slices.recv() => match change {
                Change::Reset(list) => {
                    self.synced_watches.slices = true;
                    view.reset_slices(list.iter().map(Arc::as_ref));
                }
                Change::Apply(slice) => view.apply_slice(&slice),
                Change::Delete(slice) => view.delete_slice(&slice),
            },
            Some(change) = self.namespaces.recv() => match change {
                Change::Reset(list) => {
                    self.synced_watches.namespaces = true;
                    view.reset_namespaces(list.iter().map(Arc::as_ref));
                }
                Change::Apply(namespace) => view.apply_namespace(&namespace),
                Change::Delete(namespace) => view.delete_namespace(&namespace),
            },
            Some(change) = pods => match change {
                Change::Reset(list) => {
                    self.synced_watches.pods = true;
                    view.reset_pods(list.iter().map(Arc::as_ref));
                }
                Change::Apply(pod) => view.apply_pod(&pod),
                Change::Delete(pod) => view.delete_pod(&pod),
            },
            else => return false,
        }

        true
    }
}

fn publish(
    view: &mut View,
    synced_watches: &SyncedWatches,
    publisher: &Publisher,
    readiness: &Readiness,
    started: Instant,
) {
    let current: Arc<_> = publisher.current();
    let plan = view.plan(&current);
    let synced = synced_watches.all();
    let newly_synced = synced && !current.is_synced();
    if plan.is_empty() && !newly_synced {
        return;
    }

    let operations = plan.len();
    tracing::trace!(%plan, "planned");
    let mut zone = current.with(plan, serial());
    if synced {
        zone = zone.into_synced();
    }

    metrics::gauge!("svcnet_dns_services").set(zone.services() as f64);
    metrics::counter!("svcnet_dns_zone_changes_total").increment(operations as u64);
    let services = zone.services();
    publisher.publish(zone);

    if newly_synced {
        readiness.mark_done(&Step::Sync);
        tracing::info!(services, "cluster zone complete");
    }

    let elapsed_ms = started.elapsed().as_secs_f64() * 1000.0;
    tracing::debug!(plan.ops = operations, elapsed_ms, "zone changed");
}

/// The zone's serial number, which is the current time, as in CoreDNS.
fn serial() -> u32 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(1, |since| since.as_secs() as u32)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ServiceSpec;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use tokio::sync::mpsc::{Sender, channel};

    use super::*;
    use crate::config::Config;
    use crate::server::Server;
    use crate::wire::{Rcode, RecordType};
    use crate::zone::{Question, Verdict};

    fn service(name: &str) -> Arc<Service> {
        let spec = ServiceSpec {
            cluster_ip: Some("10.96.0.20".into()),
            ..ServiceSpec::default()
        };
        let metadata = ObjectMeta {
            name: Some(name.into()),
            namespace: Some("default".into()),
            ..ObjectMeta::default()
        };
        Arc::new(Service {
            metadata,
            spec: Some(spec),
            ..Service::default()
        })
    }

    fn rcode(publisher: &Publisher, name: &str) -> Rcode {
        let name: crate::name::Name = format!("{name}.default.svc.cluster.local").parse().unwrap();
        let question = Question {
            name: name.wire(),
            record_type: RecordType::A,
            rotation: 0,
        };
        match publisher.current().answer(question) {
            Verdict::Ours { answer, .. } => answer.rcode,
            Verdict::Elsewhere => panic!("a cluster name"),
        }
    }

    async fn wait_for_rcode(publisher: &Publisher, name: &str, expected: Rcode) {
        let deadline = Instant::now() + std::time::Duration::from_secs(60);
        while rcode(publisher, name) != expected {
            assert!(Instant::now() < deadline, "{name} never became {expected:?}");
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn the_zone_is_complete_after_the_first_list_of_every_watch() {
        let (service_sender, services) = channel(8);
        let (slice_sender, slices): (Sender<Change<EndpointSlice>>, _) = channel(8);
        let (namespace_sender, namespaces) = channel(8);
        let (pod_sender, pods): (Sender<Change<Pod>>, _) = channel(8);
        let feed = Watches {
            services,
            slices,
            namespaces,
            pods: Some(pods),
            synced_watches: SyncedWatches::default(),
        };

        let publisher = Server::new(Config::default()).publisher();
        let health = svcnet_runtime::Health::default();
        let readiness = Readiness::new(health.component("dns"));
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(feed.run(publisher.clone(), readiness, shutdown.clone()));

        service_sender
            .send(Change::Reset(vec![service("web"), service("old")]))
            .await
            .unwrap();
        wait_for_rcode(&publisher, "web", Rcode::NoError).await;
        assert_eq!(rcode(&publisher, "gone"), Rcode::ServFail, "it may exist");
        assert!(health.reason("dns").is_some());

        slice_sender.send(Change::Reset(Vec::new())).await.unwrap();
        namespace_sender.send(Change::Reset(Vec::new())).await.unwrap();
        pod_sender.send(Change::Reset(Vec::new())).await.unwrap();
        wait_for_rcode(&publisher, "gone", Rcode::NxDomain).await;
        while health.reason("dns").is_some() {
            tokio::task::yield_now().await;
        }

        service_sender.send(Change::Apply(service("new"))).await.unwrap();
        wait_for_rcode(&publisher, "new", Rcode::NoError).await;
        service_sender.send(Change::Delete(service("new"))).await.unwrap();
        wait_for_rcode(&publisher, "new", Rcode::NxDomain).await;

        service_sender
            .send(Change::Reset(vec![service("web")]))
            .await
            .unwrap();
        wait_for_rcode(&publisher, "old", Rcode::NxDomain).await;
        assert_eq!(rcode(&publisher, "web"), Rcode::NoError);

        shutdown.cancel();
        task.await.unwrap();
    }
}
