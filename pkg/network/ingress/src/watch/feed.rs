//! Updates the view from watches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::api::DynamicObject;
use svcnet_model::acme;
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;
use svcnet_runtime::{Change, Context, Index, Scope, await_or_pending};
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::converted::ConvertedWatch;
use crate::desired::{Changes, Desired};
use crate::gateway;
use crate::gateway::forwards::CONFIG_MAPS;
use crate::routing::defaults::Defaults;
use crate::view::entrance::{Entrance, EntranceService, Entrances};
use crate::view::selection::Selection;
use crate::view::{self, View};
use crate::watch::referenced_objects::{ObjectName, ReferencedObjects};
use crate::{CONTROLLER, NAMESPACE};

/// How long a node waits for the host claims after an upgrade, when it has no cached copy of them and the API
/// server may be down. The status publisher waits indefinitely, because a wrong status has lasting effects.
const CLAIMS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the old routes stay while a new ConfigMap of `proxy-set-headers` is read. It allows one retry.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The ConfigMap of the controller.
#[derive(Debug, Clone, Default, PartialEq)]
struct Config {
    uid: String,
    defaults: Defaults,
    /// The entries of `tcp-services` and `udp-services`.
    ports: BTreeMap<String, String>,
    /// The responses to ACME challenges, by token.
    challenges: BTreeMap<String, String>,
    /// Whether ACME provides a default certificate.
    has_wildcard: bool,
}

/// Watches everything that routes depend on.
pub(crate) struct Watches {
    pub(crate) view: View,
    pub(crate) entrances: Entrances,
    /// The changes since the last update of the table.
    pub(crate) changes: Changes,
    /// Set by every change that can cause a problem, except those of endpoints, which are frequent.
    pub(crate) may_change_problems: bool,
    pub(crate) referenced: ReferencedObjects,
    configs: Index<Config>,
    /// Whether the default certificate is that of ACME, because no flag sets another one.
    uses_wildcard: bool,
    claim_order: Arc<ClaimOrder>,
    awaits_claims: bool,
    claims_deadline: Option<Instant>,
    ingresses: ConvertedWatch<Ingress, view::Ingress>,
    classes: Receiver<Change<IngressClass>>,
    services: Receiver<Change<Service>>,
    slices: Option<Receiver<Change<EndpointSlice>>>,
    config_maps: ConvertedWatch<ConfigMap, Config>,
    claims: Receiver<Change<DynamicObject>>,
    gateway: gateway::feed::Watches,
}

impl Watches {
    /// Starts the watches. The status publisher passes `with_endpoints: false`: all backends are then
    /// unavailable, and referenced Secrets and ConfigMaps are not cached for the next start.
    pub(crate) fn subscribe(context: &Context, with_endpoints: bool) -> Self {
        let informers = &context.informers;
        let namespace = Scope {
            namespace: Some(NAMESPACE.to_string()),
            ..Scope::default()
        };
        let claims_may_be_uncached = with_endpoints && !context.cache().is_exhaustive();

        Self {
            view: View::default(),
            entrances: Entrances::default(),
            changes: Changes::all(),
            may_change_problems: true,
            referenced: ReferencedObjects::new(
                context.client.clone(),
                if with_endpoints {
                    Some(context.cache())
                } else {
                    None
                },
            ),
            configs: Index::default(),
            uses_wildcard: false,
            claim_order: Arc::default(),
            awaits_claims: true,
            claims_deadline: if claims_may_be_uncached {
                Some(Instant::now() + CLAIMS_TIMEOUT)
            } else {
                None
            },
            ingresses: ConvertedWatch::new(informers.subscribe(Scope::default()), |object| {
                Some(view::Ingress::of(object))
            }),
            classes: informers.subscribe(Scope::default()),
            services: informers.subscribe(Scope::default()),
            slices: if with_endpoints {
                Some(informers.subscribe(Scope::default()))
            } else {
                None
            },
            config_maps: ConvertedWatch::new(informers.subscribe(namespace), Config::of),
            claims: informers.subscribe(ClaimOrder::scope()),
            gateway: gateway::feed::Watches::subscribe(informers, !with_endpoints),
        }
    }

    /// Applies the next change to the view, and returns whether it is relevant. Returns `None` once the
    /// watches have stopped.
    pub(crate) async fn next(&mut self) -> Option<bool> {
        let view = &mut self.view;
        let slices = async {
            match &mut self.slices {
                Some(slices) => slices.recv().await,
                None => std::future::pending().await,
            }
        };

        let mut affects_problems = true;
        let changes = tokio::select! {
            Some(change) = self.ingresses.recv() => {
                let updates = change.apply_to(&mut view.ingresses);
                Changes::of_watched_ingresses(view, updates)
            }
            Some(change) = self.classes.recv() => {
                let entrances = self.entrances.classes.take(change.clone(), Entrance::of);
                let classes = view.classes.take(change, |object| Some(view::Class::of(object)));
                all_changes_if(!entrances.is_empty() || !classes.is_empty())
            }

            Some(change) = self.services.recv() => {
                let entrances = self.entrances.services.take(change.clone(), EntranceService::of);
                let updates = view.services.take(change, |object| Some(view::Service::of(object)));
                let keys = updates.into_iter().map(|update| update.key);
                let services = keys.chain(entrances.into_iter().map(|update| update.key)).collect();
                Changes { services, ..Changes::default() }
            }

            Some(change) = slices => {
                affects_problems = false;
                let updates = view.slices.take(change, view::Slice::of);
                Changes::of_slices(view, updates)
            }
            Some(change) = self.config_maps.recv() => {
                let updates = change.apply_to(&mut self.configs);
                let used_wildcard = self.uses_wildcard;
                self.apply_config_maps();

                // The challenges of ACME are not part of the table.
                let all = used_wildcard != self.uses_wildcard
                    || updates.iter().any(|update| update.key.name != acme::CONFIG_MAP);
                Changes { all, needs_sync: !updates.is_empty(), ..Changes::default() }
            }
            Some(change) = self.claims.recv() => {
                affects_problems = view.defaults.ssl_passthrough || !view.gateway.listener_sets.is_empty();
                let claims = Arc::make_mut(&mut self.claim_order).observe(change).into_iter().collect();
                self.claims_deadline = None;
                Changes { claims, needs_sync: std::mem::take(&mut self.awaits_claims), ..Changes::default() }
            }
            () = await_or_pending(self.claims_deadline.map(sleep_until)) => {
                self.awaits_claims = false;
                self.claims_deadline = None;
                Changes::all()
            }

            Some(updates) = self.gateway.next(&mut view.gateway) => Changes::of_gateway_api(updates),

            // A missing object counts as a change too: routes may have been waiting for that result.
            (name, object) = self.referenced.next() => {
                let changes = match &name {
                    ObjectName::Secret(key) => Changes::of_secret(key.clone()),
                    ObjectName::ConfigMap(_) => Changes::all(),
                };
                name.apply_to(view, object);
                changes
            }

            else => return None,
        };

        let is_relevant = !changes.is_empty();
        self.may_change_problems |= is_relevant && affects_problems;
        self.changes.add(changes);
        Some(is_relevant)
    }

    /// Copies the controller's ConfigMap, `tcp-services` and `udp-services` into the view.
    fn apply_config_maps(&mut self) {
        let config = self.configs.get(&ObjectKey::new(NAMESPACE, CONTROLLER));
        let Config { uid, defaults, .. } = config.cloned().unwrap_or_default();
        self.view.config_uid = uid;
        self.view.defaults = defaults;
        self.view.port_services = self
            .configs
            .iter()
            .filter(|(_, config)| !config.ports.is_empty())
            .map(|(key, config)| (key.name.clone(), config.ports.clone()))
            .collect();

        if self.uses_wildcard || self.view.default_certificate.is_none() {
            let config = self.configs.get(&ObjectKey::new(NAMESPACE, acme::CONFIG_MAP));
            self.uses_wildcard = config.is_some_and(|config| config.has_wildcard);
            self.view.default_certificate = self.uses_wildcard.then(acme::wildcard_secret);
        }
    }

    /// Watches the Secrets and ConfigMaps that Ingresses currently refer to.
    pub(crate) fn watch_referenced(&mut self) {
        let changes = &self.changes;
        if changes.all {
            self.referenced.watch(&mut self.view);
        } else if !changes.objects.ingresses.is_empty() || !changes.namespaces.is_empty() {
            self.referenced.update(&mut self.view, &changes.objects.ingresses);
        }
    }

    /// Like [`Self::watch_referenced`], for a node that serves requests. It waits for a new ConfigMap of
    /// `proxy-set-headers`, so that setting the option does not close all paths for a moment.
    pub(crate) async fn load_referenced(&mut self) {
        let headers = self.view.defaults.headers.request_from.clone();
        let new = headers
            .map(ObjectName::ConfigMap)
            .filter(|name| !self.referenced.is_watched(name));
        self.watch_referenced();

        if let Some(new) = new {
            let deadline = Instant::now() + HEADERS_TIMEOUT;
            while self.referenced.is_unavailable(&new)
                && let Ok((name, object)) = timeout_at(deadline, self.referenced.next()).await
            {
                name.apply_to(&mut self.view, object);
                self.changes.all = true;
            }
        }
        self.referenced.close_for_unknown_headers(&mut self.view);
    }

    /// Applies the changes to the tables, and returns the objects that they affect.
    pub(crate) fn update(&mut self, desired: &mut Desired) -> Selection {
        desired.advance(
            &self.view,
            self.claim_order.clone(),
            &std::mem::take(&mut self.changes),
        )
    }

    /// The responses to pending ACME challenges, by token.
    pub(crate) fn challenges(&self) -> BTreeMap<String, String> {
        let config = self.configs.get(&ObjectKey::new(NAMESPACE, acme::CONFIG_MAP));
        config.map(|config| config.challenges.clone()).unwrap_or_default()
    }

    /// Whether all initial lists have arrived.
    pub(crate) fn is_listed(&self) -> bool {
        let view = &self.view;
        view.ingresses.is_synced()
            && view.classes.is_synced()
            && view.services.is_synced()
            && view.gateway.is_listed()
            && (!self.awaits_claims || view.gateway.own_gateways().next().is_none())
            && (self.slices.is_none() || view.slices.is_synced())
            && self.configs.is_synced()
    }
}

impl Config {
    fn of(object: &ConfigMap) -> Option<Self> {
        let data = object.data.clone().unwrap_or_default();
        let name = object.metadata.name.as_deref();
        if CONFIG_MAPS.iter().any(|(known, _)| name == Some(known)) {
            return Some(Self {
                ports: data,
                ..Self::default()
            });
        }

        if name == Some(acme::CONFIG_MAP) {
            let has_wildcard = data.contains_key(acme::KEY_WILDCARD);
            let mut challenges = BTreeMap::new();
            for (key, response) in data {
                if let Some(token) = key.strip_prefix(acme::CHALLENGE_KEY_PREFIX) {
                    challenges.insert(token.to_string(), response);
                }
            }

            if challenges.is_empty() && !has_wildcard {
                return None;
            }
            return Some(Self {
                challenges,
                has_wildcard,
                ..Self::default()
            });
        }

        if name != Some(CONTROLLER) {
            return None;
        }

        Some(Self {
            uid: object.metadata.uid.clone().unwrap_or_default(),
            defaults: Defaults::parse(&data),
            ..Self::default()
        })
    }
}

/// The changes for an object that any Ingress may depend on.
fn all_changes_if(changed: bool) -> Changes {
    if changed {
        Changes::all()
    } else {
        Changes::default()
    }
}
