//! Applies changes of the view to the routing table. Only the affected hosts are recomputed, so that a change
//! among 10,000 Ingresses takes effect as fast as among ten.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Update;

use super::problem::Problem;
use super::{Builder, Desired, IngressEntry, desired_on_node, served_ingresses, www_counterpart};
use crate::routing::table::{Endpoints, Name, Table};
use crate::routing::template::Template;
use crate::view::backends::service_of;
use crate::view::{Ingress, View};

/// More changes than this trigger a full rebuild.
const CHANGES_MAX: usize = 64;
/// The number of incremental updates between full rebuilds. Only a rebuild removes the endpoints of deleted
/// Ingresses.
const UPDATES_MAX: usize = 1000;

/// The changes to a view since the last update.
#[derive(Debug, Default)]
pub struct Changes {
    ingresses: Vec<Update<Ingress>>,
    /// Services whose ports or endpoints have changed.
    services: HashSet<ObjectKey>,
    secrets: HashSet<ObjectKey>,
    /// Something has changed that any Ingress may depend on, such as a class.
    all: bool,
}

/// The affected hosts, and all Ingresses that use one of them.
struct AffectedHosts<'v> {
    names: HashSet<String>,
    ingresses: Vec<IngressEntry<'v>>,
}

impl Changes {
    pub fn all() -> Self {
        Self {
            all: true,
            ..Self::default()
        }
    }

    pub fn of_ingresses(updates: impl IntoIterator<Item = Update<Ingress>>) -> Self {
        Self {
            ingresses: updates.into_iter().collect(),
            ..Self::default()
        }
    }

    pub fn of_services(services: impl IntoIterator<Item = ObjectKey>) -> Self {
        Self {
            services: services.into_iter().collect(),
            ..Self::default()
        }
    }

    pub fn of_secret(secret: ObjectKey) -> Self {
        Self {
            secrets: [secret].into(),
            ..Self::default()
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.all && self.ingresses.is_empty() && self.services.is_empty() && self.secrets.is_empty()
    }

    pub(crate) fn add(&mut self, additional: Self) {
        self.ingresses.extend(additional.ingresses);
        self.services.extend(additional.services);
        self.secrets.extend(additional.secrets);

        let count = self.ingresses.len() + self.services.len() + self.secrets.len();
        if self.all || additional.all || count > CHANGES_MAX {
            *self = Self::all();
        }
    }

    /// Whether the set of referenced Secrets and ConfigMaps may have changed.
    pub(crate) fn may_change_references(&self) -> bool {
        self.all || !self.ingresses.is_empty()
    }

    /// `None` if every Ingress may be affected.
    fn affected<'v>(&self, view: &'v View) -> Option<AffectedHosts<'v>> {
        // Ingresses take precedence over routes of the Gateway API.
        let has_gateways = view.gateway.own_gateways().next().is_some();
        if self.all || has_gateways || self.affects_global_service(view) {
            return None;
        }

        let old = self.ingresses.iter().filter_map(|update| update.old.as_ref());
        let new = self
            .ingresses
            .iter()
            .filter_map(|update| view.ingresses.get(&update.key));
        let mut names: HashSet<String> = old
            .clone()
            .chain(new)
            .flat_map(Ingress::names)
            .map(Cow::into_owned)
            .collect();

        if !self.services.is_empty() || !self.secrets.is_empty() {
            let dependent = view
                .ingresses
                .iter()
                .filter(|(key, ingress)| self.affects_ingress(view, key, ingress))
                .flat_map(|(_, ingress)| ingress.names());
            names.extend(dependent.map(Cow::into_owned));
        }

        // An Ingress may depend on every Ingress that shares a host with it, directly or transitively.
        let mut ingresses: Vec<IngressEntry<'v>> = Vec::new();
        let mut others = Vec::from_iter(view.ingresses.iter());
        loop {
            let name_count = names.len();
            let first_new = ingresses.len();
            ingresses.extend(others.extract_if(.., |(_, ingress)| {
                ingress.names().any(|name| names.contains(&*name))
            }));

            let additional = ingresses[first_new..]
                .iter()
                .flat_map(|(_, ingress)| ingress.names());
            names.extend(additional.map(Cow::into_owned));
            if names.len() == name_count {
                break;
            }
        }

        let current = ingresses.iter().map(|(_, ingress)| *ingress);
        let has_passthrough = old
            .chain(current)
            .any(|ingress| ingress.annotations.settings.ssl_passthrough);
        if has_passthrough && view.defaults.ssl_passthrough {
            return None;
        }

        Some(AffectedHosts { names, ingresses })
    }

    /// Whether the default backend or the global authentication service has changed.
    fn affects_global_service(&self, view: &View) -> bool {
        view.default_service
            .as_ref()
            .is_some_and(|service| self.services.contains(service))
            || self.affects_url(view, view.defaults.global_auth.url.as_ref())
    }

    /// Whether a URL refers to a changed Service.
    fn affects_url(&self, view: &View, url: Option<&Template>) -> bool {
        url.and_then(|url| service_of(url.prefix(), &view.domain))
            .is_some_and(|(service, _)| self.services.contains(&service))
    }

    /// Whether the routes of an Ingress depend on a changed Service or Secret.
    fn affects_ingress(&self, view: &View, key: &ObjectKey, ingress: &Ingress) -> bool {
        let settings = &ingress.annotations.settings;
        let mut services = ingress
            .rules
            .iter()
            .flat_map(|rule| &rule.paths)
            .map(|path| &path.backend)
            .chain(&ingress.default_backend)
            .map(|backend| &backend.service)
            .chain(&settings.default_backend);

        services.any(|service| contains(&self.services, &key.namespace, service))
            || self.affects_url(view, settings.external_auth.url.as_ref())
            || self.affects_url(view, settings.mirror.target.as_ref())
            || ingress
                .secrets()
                .any(|secret| contains(&self.secrets, &key.namespace, secret))
    }

    /// Whether the certificates of hosts may have changed.
    fn affects_certificates(&self, view: &View) -> bool {
        fn tls(ingress: Option<&Ingress>) -> impl PartialEq {
            let ingress = ingress.filter(|ingress| !ingress.tls.is_empty())?;
            let is_canary = ingress.annotations.settings.canary.enabled;
            Some((&ingress.tls, &ingress.class, ingress.created, is_canary))
        }

        !self.secrets.is_empty()
            || self
                .ingresses
                .iter()
                .any(|update| tls(update.old.as_ref()) != tls(view.ingresses.get(&update.key)))
    }
}

/// Searches the set linearly: it is small, and building a key for a lookup would allocate.
fn contains(keys: &HashSet<ObjectKey>, namespace: &str, name: &str) -> bool {
    keys.iter()
        .any(|key| key.name == name && key.namespace == namespace)
}

impl Desired {
    /// Applies changes incrementally. The result equals that of [`super::desired`] for the changed view.
    pub fn update(&mut self, view: &View, changes: &Changes) {
        // After many deletions, a rebuild also frees the capacity of the table.
        self.served_max = self.served_max.max(self.problems.len());
        let has_shrunk = self.served_max > CHANGES_MAX && self.problems.len() < self.served_max / 2;
        let needs_rebuild = self.updates >= UPDATES_MAX || has_shrunk;

        match changes.affected(view) {
            Some(affected) if !needs_rebuild => self.replace(view, changes, &affected),
            _ => *self = desired_on_node(view, std::mem::take(&mut self.port_holders), self.order.clone()),
        }
    }

    /// Routes each port of the node to the Gateway that holds it.
    pub(crate) fn set_port_holders(&mut self, view: &View, holders: Vec<ForwardedPort>) {
        if self.port_holders != holders {
            *self = desired_on_node(view, holders, self.order.clone());
        }
    }

    fn replace(&mut self, view: &View, changes: &Changes, affected: &AffectedHosts<'_>) {
        self.updates += 1;

        let changed = changes.ingresses.iter().map(|update| &update.key);
        for key in changed.chain(affected.ingresses.iter().map(|(key, _)| *key)) {
            self.problems.remove(key);
        }

        let mut problems = affected.rebuild(view, changes, None, Arc::make_mut(&mut self.table));
        self.problems.append(&mut problems);
        for (name, table) in &mut self.entrances {
            let mut problems = affected.rebuild(view, changes, Some(name), Arc::make_mut(table));
            self.problems.append(&mut problems);
        }
    }
}

impl AffectedHosts<'_> {
    /// Recomputes these hosts in the table of an entrance, and returns the problems of their Ingresses there.
    fn rebuild(
        &self,
        view: &View,
        changes: &Changes,
        entrance: Option<&str>,
        table: &mut Table,
    ) -> BTreeMap<ObjectKey, Vec<Problem>> {
        let mut builder = Builder::new(view);
        builder.add_all(&served_ingresses(view, entrance, self.ingresses.iter().copied()));

        let mut removed = HashSet::new();
        for name in &self.names {
            if !changes.services.is_empty()
                && let Some(before) = table.names.get(name)
            {
                removed.extend(before.endpoints().copied());
            }
            if name.is_empty() {
                table.fallback = builder.table.fallback.take();
            }
            table.names.set(name.clone(), builder.names.remove(name));
        }

        let current = builder.backends.addresses();
        removed.retain(|endpoint| !current.contains(endpoint));
        let endpoints = Arc::make_mut(&mut table.endpoints);
        endpoints.extend(current);
        if !removed.is_empty() {
            // Other Services may have the same pods.
            for endpoint in table.names.iter().flat_map(|(_, name)| name.endpoints()) {
                removed.remove(endpoint);
            }
            endpoints.retain(|endpoint| !removed.contains(endpoint));
        }

        if changes.affects_certificates(view) {
            let mut all = Builder::new(view);
            let with_tls = view
                .ingresses
                .iter()
                .filter(|(_, ingress)| !ingress.tls.is_empty());
            let mut with_tls = served_ingresses(view, entrance, with_tls);
            with_tls.retain(|(_, ingress)| !ingress.annotations.settings.canary.enabled);
            all.add_certificates(&with_tls);
            table.certificates = all.table.certificates;
        }

        builder.problems
    }
}

impl Ingress {
    /// The host names that the Ingress affects. The empty name matches all other hosts.
    pub(crate) fn names(&self) -> impl Iterator<Item = Cow<'_, str>> {
        let settings = &self.annotations.settings;
        let hosts = self.rules.iter().map(|rule| rule.host.as_str());
        let aliases = settings.aliases.iter().map(String::as_str);
        let any_host: &[&str] = if self.rules.is_empty() { &[""] } else { &[] };
        let redirected = if settings.from_to_www_redirect {
            &self.rules[..]
        } else {
            &[]
        };

        hosts
            .chain(aliases)
            .chain(any_host.iter().copied())
            .map(Cow::Borrowed)
            .chain(
                redirected
                    .iter()
                    .map(|rule| Cow::Owned(www_counterpart(&rule.host))),
            )
    }
}

impl Name {
    /// The endpoints of all backends of the host's paths.
    fn endpoints(&self) -> impl Iterator<Item = &SocketAddr> {
        let routes = match self {
            Self::Serves(host) => &host.routes[..],
            Self::AliasOf(_) | Self::RedirectsTo(_) => &[],
        };
        let backends = routes.iter().flat_map(|route| {
            let canaries = route.canaries.iter().map(|canary| &canary.backend);
            let auth = route
                .auth_service
                .iter()
                .filter_map(|service| service.backend.as_ref());
            canaries
                .chain(auth)
                .chain(&route.default_backend)
                .chain([&route.backend])
        });

        backends.flat_map(|backend| match &backend.endpoints {
            Ok(Endpoints::Addresses(addresses)) => &addresses[..],
            Ok(Endpoints::Name { .. }) | Err(_) => &[],
        })
    }
}
