//! Tracks the requests and the recorded claims, and determines the holder of each name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures::StreamExt as _;
use kube::api::DynamicObject;
use svcnet_model::read::config_map;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::{CONFIG_MAP_NAMES, NAMESPACE_SYSTEM};
use svcnet_runtime::controller::changes;
use svcnet_runtime::{Change, Index, Informers};

use crate::claims::{CertificateStatus, Claimant, Claims, Kind, StoredClaims};
use crate::decide::{Decider, Decision, Inputs, Limit};
use crate::order::{ClaimOrder, KEY};
use crate::view::{self, Request, Requests, View};

/// A change for [`Tracker::observe`].
pub struct Event(pub(crate) Source);

pub(crate) enum Source {
    View(view::Event),
    Record(Change<DynamicObject>),
}

#[derive(Debug, Default)]
pub struct Tracker {
    view: View,
    records: Index<RawRecord>,
    is_record_changed: bool,
    /// The recorded claims as of the last update.
    recorded: StoredClaims,
    decider: Decider,
    /// Whether ACME has ordered certificates in this cluster.
    pub(crate) has_certificates: bool,
}

/// The ConfigMap, before it is parsed.
#[derive(Debug, PartialEq)]
struct RawRecord {
    version: Option<String>,
    text: String,
}

/// The content of the ConfigMap.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Record {
    pub(crate) version: Option<String>,
    pub(crate) claims: Claims,
}

/// A snapshot of the holders of all names.
#[derive(Debug, Default)]
pub struct Holders {
    requests: Requests,
    pub(crate) record: Option<Record>,
    pub(crate) decision: Decision,
    changed: BTreeSet<String>,
}

/// Why an object does not get a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal<'a> {
    /// The claim is not recorded yet.
    Pending,
    HeldBy(&'a Claimant),
    Limit(Limit),
}

impl Tracker {
    pub fn subscribe(informers: &Informers) -> impl futures::Stream<Item = Event> + Send + use<> {
        let requests = view::subscribe(informers).map(Source::View);
        futures::stream::select(requests, changes(informers, ClaimOrder::scope(), Source::Record)).map(Event)
    }

    pub fn is_synced(&self) -> bool {
        self.view.is_synced() && self.records.is_synced()
    }

    /// Returns whether the holders may have changed, or a list has arrived.
    pub fn observe(&mut self, event: Event) -> bool {
        let was_synced = self.is_synced();
        let is_changed = match event.0 {
            Source::View(event) => self.view.observe(event),
            Source::Record(change) => {
                let updates = self.records.take(change, |map| Some(RawRecord::of(map)));
                self.is_record_changed |= !updates.is_empty();
                !updates.is_empty()
            }
        };

        is_changed || !was_synced
    }

    /// Decides the requests that have changed since the last call. The tracker must be synced.
    pub fn update(&mut self) -> Holders {
        let raw = self
            .records
            .get(&ObjectKey::new(NAMESPACE_SYSTEM, CONFIG_MAP_NAMES));
        let mut changed_names = BTreeSet::new();
        if std::mem::take(&mut self.is_record_changed) {
            changed_names.extend(self.recorded.update(raw.map_or("", |raw| &raw.text)));
        }
        let record = raw.map(|raw| Record {
            version: raw.version.clone(),
            claims: self.recorded.claims.clone(),
        });

        let changed_objects = self.view.refresh();
        let changed = self.decider.decide(&Inputs {
            recorded: record.as_ref().map(|record| &record.claims),
            requests: &self.view.requests,
            is_unknown: &|claimant| self.view.is_unknown(claimant),
            has_certificates: self.has_certificates,
            changed_objects,
            changed_names,
        });

        Holders {
            requests: self.view.requests.clone(),
            record,
            decision: self.decider.decision.clone(),
            changed,
        }
    }
}

impl RawRecord {
    fn of(map: &DynamicObject) -> Self {
        Self {
            version: map.metadata.resource_version.clone(),
            text: config_map::entry(&map.data, KEY).to_string(),
        }
    }
}

impl Holders {
    /// Whether a controller records the claims. If not, the order is that in which this process saw the
    /// requests.
    pub fn is_recorded(&self) -> bool {
        self.record.is_some()
    }

    /// The names whose claims or addresses may differ from those of the previous snapshot. If
    /// [`Self::is_recorded`] differs, any name may.
    pub fn changed(&self) -> impl Iterator<Item = &str> {
        self.changed.iter().map(String::as_str)
    }

    pub fn requests(&self) -> impl Iterator<Item = (&Claimant, &Request)> {
        self.requests.iter()
    }

    /// The names that resolve, each with its object and addresses.
    pub fn published(&self) -> impl Iterator<Item = (&str, &Claimant, &BTreeSet<IpAddr>)> {
        self.claims().names().filter_map(|name| {
            let (claimant, addresses) = self.resolve(name)?;
            Some((name, claimant, addresses))
        })
    }

    /// All names that have a holder, with or without addresses.
    pub fn held(&self) -> impl Iterator<Item = &str> {
        self.claims().names()
    }

    /// Whether the name resolves to the object's addresses. Objects with the same addresses share a name.
    pub fn check_address(&self, name: &str, claimant: &Claimant) -> Result<(), Refusal<'_>> {
        let resolved = self.resolve(name);
        if resolved.is_some_and(|(_, addresses)| Some(addresses) == self.addresses(name, claimant)) {
            return Ok(());
        }

        let holder = self.holder(name, claimant)?;
        match resolved {
            Some((publisher, _)) => Err(Refusal::HeldBy(publisher)),
            None if holder.key.namespace != claimant.key.namespace => Err(Refusal::HeldBy(holder)),
            None => Err(Refusal::Pending),
        }
    }

    /// Whether the object may get a certificate for the name.
    pub fn check_certificate(&self, name: &str, claimant: &Claimant) -> Result<(), Refusal<'_>> {
        let mut holder = self.holder(name, claimant)?;
        let claims = self.claims();
        if claims
            .find(name, holder)
            .is_some_and(|claim| claim.certificate_status == CertificateStatus::BelowWildcard)
        {
            holder = claims.wildcard_holder(name).unwrap_or(holder);
        }

        let may_renew = claims
            .find(name, claimant)
            .is_some_and(|claim| claim.certificate_status == CertificateStatus::Certified);
        // A route leaves TLS to its Gateway, which may be in another namespace.
        let serves_holder = claimant.kind == Kind::Gateway
            && self
                .requests
                .get(holder)
                .is_some_and(|route| route.gateways.contains(&claimant.key));

        if holder.key.namespace == claimant.key.namespace || may_renew || serves_holder {
            Ok(())
        } else {
            Err(Refusal::HeldBy(holder))
        }
    }

    fn claims(&self) -> &Claims {
        self.record
            .as_ref()
            .map_or(&self.decision.claims, |record| &record.claims)
    }

    /// The holder of a name, if the object's own claim to it is in effect.
    fn holder(&self, name: &str, claimant: &Claimant) -> Result<&Claimant, Refusal<'_>> {
        let claims = self.claims();
        if let Some(first) = claims.of(name).first()
            && claims.find(name, claimant).is_some()
        {
            return Ok(&first.claimant);
        }

        let limit = self.decision.rejected.get(&(claimant.clone(), name.to_string()));
        Err(limit.map_or(Refusal::Pending, |limit| Refusal::Limit(*limit)))
    }

    /// The first object in the holder's namespace that has an address for the name.
    fn resolve(&self, name: &str) -> Option<(&Claimant, &BTreeSet<IpAddr>)> {
        let claims = self.claims().of(name);
        let namespace = &claims.first()?.claimant.key.namespace;
        claims
            .iter()
            .filter(|claim| claim.claimant.key.namespace == *namespace)
            .filter_map(|claim| Some((&claim.claimant, self.addresses(name, &claim.claimant)?)))
            .find(|(_, addresses)| !addresses.is_empty())
    }

    fn addresses(&self, name: &str, claimant: &Claimant) -> Option<&BTreeSet<IpAddr>> {
        self.requests.get(claimant)?.names.get(name)
    }
}
