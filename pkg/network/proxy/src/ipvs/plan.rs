//! The difference between the desired and the observed state, as a list of operations.
//!
//! [`State`] is the desired state. [`State::converge`] compares all of it with the kernel's state: at the
//! start, and after a change by another program. [`State::change`] plans for changed frontends only, at a
//! cost in proportion to them.
//!
//! No transaction spans tables, link and IPVS, so the order matters; see [`Plan`]. A port of the host is
//! never reachable through a service address, and after a crash at any point our objects are still
//! recognised: a virtual service is ours if its address is on our link or if our tables list it.
//!
//! A removed endpoint gets weight zero and is deleted when its last connection has ended. That needs no
//! record: a destination of weight zero without a frontend is draining, regardless of which process set it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use svcnet_netlink::ipvs::{Connections, Destination, Identity, Operation, Service, Virtual};
use svcnet_netlink::nft::{Family, truncate_comment};
use svcnet_runtime::ops::shrink::Shrink as _;

use super::compare::{
    compare, compare_elements, exclusive_element_keys, expected_service, is_idle, shared_element_keys,
};
use super::desired::{self, DesiredService, ElementKey, Host};
use super::schedule::MissingSchedulers;
use super::stale::StaleConnections;
use super::tuning::SetTimeouts;
use crate::grace_period::GracePeriod;
use crate::model::{Frontend, FrontendKey};
use crate::nftables::elements::List;
use crate::use_counts::UseCounts;

/// The operations, applied in field order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    pub sysctls: Vec<(&'static str, &'static str)>,
    /// Kernel parameters to restore.
    pub restore: Vec<&'static str>,
    pub timeouts: Option<SetTimeouts>,
    /// Tables to recreate.
    pub rebuild: BTreeSet<Family>,
    /// Elements that restrict traffic. They must be added before anything else changes.
    pub before: Elements,
    pub add_link: bool,
    /// Addresses to remove from our link.
    pub unbind: Vec<IpAddr>,
    pub ops: Vec<Operation>,
    /// Addresses to add to our link, now that their services exist.
    pub bind: Vec<IpAddr>,
    /// Elements that allow traffic. They must be added after all other operations.
    pub after: Elements,
}

/// Elements of our tables, in one transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Elements {
    pub deletes: Vec<ElementKey>,
    /// Elements to add, each with the name of its frontend.
    pub adds: Vec<(ElementKey, Arc<str>)>,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn len(&self) -> usize {
        let mut count = self.sysctls.len()
            + self.restore.len()
            + self.rebuild.len()
            + self.before.len()
            + self.unbind.len()
            + self.ops.len()
            + self.bind.len()
            + self.after.len();

        if self.timeouts.is_some() {
            count += 1;
        }
        if self.add_link {
            count += 1;
        }
        count
    }

    /// Assigns elements to the two transactions, after links and addresses were planned.
    fn assign_elements(
        &mut self,
        deletes: Vec<ElementKey>,
        adds: Vec<(ElementKey, Arc<str>)>,
        after: &State,
    ) {
        let deleted: BTreeSet<ElementKey> = deletes.iter().copied().collect();
        let replaced: BTreeSet<ElementKey> = adds
            .iter()
            .map(|(element_key, _)| *element_key)
            .filter(|element_key| deleted.contains(element_key))
            .collect();

        for element_key in deletes {
            let must_go_first = replaced.contains(&element_key)
                || match element_key {
                    // The service is deleted, and the same port of the host must remain unreachable.
                    ElementKey::Frontend(List::Frontends, at) => self.stays_bound(at.ip, after),
                    // The kernel rejects overlapping ranges.
                    ElementKey::Source(at, _) => after.restricts(at),
                    _ => false,
                };
            let elements = if must_go_first {
                &mut self.before
            } else {
                &mut self.after
            };
            elements.deletes.push(element_key);
        }

        let added: BTreeSet<Identity> = self
            .ops
            .iter()
            .filter_map(|op| match op {
                Operation::AddService(service) => Some(service.identity),
                _ => None,
            })
            .collect();
        for (element_key, name) in adds {
            let must_go_last = match element_key {
                ElementKey::Frontend(List::Frontends, at) => {
                    self.stays_bound(at.ip, after) && added.contains(&Identity::Address(at))
                }
                _ => false,
            };
            let elements = if must_go_last {
                &mut self.after
            } else {
                &mut self.before
            };
            elements.adds.push((element_key, name));
        }

        for elements in [&mut self.before, &mut self.after] {
            elements.deletes.sort_unstable();
            elements
                .adds
                .sort_unstable_by_key(|(element_key, _)| *element_key);
        }
    }

    /// Whether the address is on our link both before and after this plan.
    fn stays_bound(&self, ip: IpAddr, after: &State) -> bool {
        after.binds(ip) && !self.bind.contains(&ip)
    }

    /// A description of each operation, in order.
    pub fn operations(&self) -> Vec<String> {
        let mut all = Vec::new();
        all.extend(
            self.sysctls
                .iter()
                .map(|(name, value)| format!("sysctl {name} = {value}")),
        );
        all.extend(self.restore.iter().map(|name| format!("restore sysctl {name}")));
        if let Some(timeouts) = self.timeouts {
            all.push(format!("set {timeouts}"));
        }
        all.extend(
            self.rebuild
                .iter()
                .map(|family| format!("table {family}: recreate")),
        );

        all.extend(self.before.operations());
        if self.add_link {
            all.push("add the link".into());
        }
        all.extend(self.unbind.iter().map(|ip| format!("delete {ip} from the link")));

        all.extend(self.ops.iter().map(ToString::to_string));
        all.extend(self.bind.iter().map(|ip| format!("add {ip} to the link")));
        all.extend(self.after.operations());

        all
    }
}

impl Elements {
    fn len(&self) -> usize {
        self.deletes.len() + self.adds.len()
    }

    fn operations(&self) -> impl Iterator<Item = String> + '_ {
        let adds = self.adds.iter().map(|(element_key, name)| match &**name {
            "" => format!("+ {element_key}"),
            name => format!("+ {element_key} ({name})"),
        });
        self.deletes
            .iter()
            .map(|element_key| format!("- {element_key}"))
            .chain(adds)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for operation in self.operations() {
            writeln!(f, "{operation}")?;
        }
        Ok(())
    }
}

/// IPVS and our link as read from the kernel.
#[derive(Debug, Clone, Default)]
pub struct Balancer {
    /// Whether our link exists.
    pub link: bool,
    pub bound: BTreeSet<IpAddr>,
    /// All services by address, including those of other programs.
    pub services: BTreeMap<Virtual, ObservedService>,
}

/// A virtual service in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedService {
    pub service: Service,
    /// Destinations, with their connections if known.
    pub destinations: BTreeMap<SocketAddr, (Destination, Option<Connections>)>,
}

/// Our tables as read from the kernel.
#[derive(Debug, Clone, Default)]
pub struct Tables {
    /// Tables that are missing or not as declared.
    pub rebuild: BTreeSet<Family>,
    pub elements: HashMap<ElementKey, Option<Box<str>>>,
    /// Virtual services that the tables list, including tables to recreate.
    pub listed: BTreeSet<Virtual>,
}

impl Tables {
    /// Plans a desired element, and removes it from the observed ones so that only stale elements remain.
    fn plan_element(
        &mut self,
        element_key: ElementKey,
        name: &Arc<str>,
        deletes: &mut Vec<ElementKey>,
        adds: &mut Vec<(ElementKey, Arc<str>)>,
    ) {
        match self.elements.remove(&element_key) {
            Some(comment) if comment.as_deref().unwrap_or_default() == truncate_comment(name) => {}
            Some(_) => {
                deletes.push(element_key);
                adds.push((element_key, name.clone()));
            }
            None => adds.push((element_key, name.clone())),
        }
    }
}

#[derive(Debug, Default)]
pub struct State {
    host: Host,
    frontends: HashMap<FrontendKey, Frontend>,
    /// Elements that virtual services share.
    shared: UseCounts<ElementKey>,
    draining: BTreeMap<Virtual, BTreeSet<SocketAddr>>,
    unused_hairpins: GracePeriod<ElementKey>,
}

impl State {
    pub fn new(frontends: impl Iterator<Item = Frontend>, host: Host) -> Self {
        let mut state = Self {
            host,
            ..Self::default()
        };
        state.frontends = frontends.map(|frontend| (frontend.key, frontend)).collect();

        let mut shared = UseCounts::default();
        for (_, desired) in state.all() {
            for element_key in shared_element_keys(Some(&desired)) {
                shared.add(element_key);
            }
        }

        state.shared = shared;
        state
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Records which of the required schedulers the kernel lacks.
    pub(crate) fn set_missing_schedulers(&mut self, missing: &MissingSchedulers) {
        self.host.lacking.clone_from(missing);
    }

    /// The virtual services with draining endpoints.
    pub fn draining(&self) -> impl Iterator<Item = Virtual> + '_ {
        self.draining.keys().copied()
    }

    pub fn binds(&self, ip: IpAddr) -> bool {
        self.shared.contains(&ElementKey::Bound(ip))
    }

    pub fn wanted(&self, at: Virtual) -> Option<DesiredService> {
        let key = self.frontend_of(at)?;
        let frontend = self.frontends.get(&key)?;
        Some(desired::desired_service(at, frontend, &self.host))
    }

    fn frontend_of(&self, at: Virtual) -> Option<FrontendKey> {
        desired::frontend_of(at, &self.host, |key| self.frontends.contains_key(key))
    }

    fn restricts(&self, at: Virtual) -> bool {
        self.wanted(at).is_some_and(|desired| {
            desired
                .element_keys
                .contains(&ElementKey::Frontend(List::Restricted, at))
        })
    }

    /// Iterates over every virtual service once.
    fn all(&self) -> impl Iterator<Item = (Virtual, DesiredService)> + '_ {
        self.frontends.values().flat_map(move |frontend| {
            desired::virtuals(frontend.key, &self.host)
                .into_iter()
                .filter(|at| self.frontend_of(*at) == Some(frontend.key))
                .map(move |at| (at, desired::desired_service(at, frontend, &self.host)))
        })
    }

    /// The plan for IPVS and our link; also finds the draining endpoints. Unwanted services are deleted if
    /// `is_ours`.
    pub fn balance(
        &mut self,
        observed: &Balancer,
        is_ours: impl Fn(Virtual) -> bool,
    ) -> (Plan, StaleConnections) {
        let mut plan = Plan {
            add_link: !observed.link,
            ..Plan::default()
        };
        let mut stale = StaleConnections::default();
        let mut draining = BTreeMap::new();

        for (at, desired) in self.all() {
            let current = observed.services.get(&at);
            stale.add(at, current, Some(&desired));
            let drains = compare(at, current, Some(&desired), &mut plan.ops);
            if !drains.is_empty() {
                draining.insert(at, drains);
            }
        }

        for (at, current) in &observed.services {
            if self.wanted(*at).is_none() && is_ours(*at) {
                stale.add(*at, Some(current), None);
                compare(*at, Some(current), None, &mut plan.ops);
            }
        }

        self.draining = draining;
        plan.unbind = observed
            .bound
            .iter()
            .copied()
            .filter(|ip| !self.binds(*ip))
            .collect();

        for element_key in self.shared.keys() {
            if let ElementKey::Bound(ip) = element_key
                && !observed.bound.contains(ip)
            {
                plan.bind.push(*ip);
            }
        }
        plan.bind.sort_unstable();

        (plan, stale)
    }

    /// The plan that replaces the kernel's state with this one. The services of the `previous` state are ours
    /// too.
    pub fn converge(
        &mut self,
        balancer: &Balancer,
        mut tables: Tables,
        previous: &Self,
    ) -> (Plan, StaleConnections) {
        let listed = std::mem::take(&mut tables.listed);
        let (mut plan, stale) = self.balance(balancer, |at| {
            balancer.bound.contains(&at.ip) || listed.contains(&at) || previous.wanted(at).is_some()
        });
        plan.rebuild = std::mem::take(&mut tables.rebuild);

        let mut deletes = Vec::new();
        let mut adds = Vec::new();
        for (_, desired) in self.all() {
            for element_key in exclusive_element_keys(Some(&desired)) {
                tables.plan_element(element_key, &desired.name, &mut deletes, &mut adds);
            }
        }

        let no_name: Arc<str> = "".into();
        for element_key in self.shared.keys() {
            tables.plan_element(*element_key, &no_name, &mut deletes, &mut adds);
        }

        for element_key in tables.elements.into_keys() {
            match element_key {
                ElementKey::Hairpin(_) => self.unused_hairpins.start(element_key),
                element_key => deletes.push(element_key),
            }
        }

        plan.assign_elements(deletes, adds, self);
        (plan, stale)
    }

    /// The plan for some changed frontends; `None` deletes one.
    pub fn change(&mut self, changes: Vec<(FrontendKey, Option<Frontend>)>) -> (Plan, StaleConnections) {
        let affected: BTreeSet<Virtual> = changes
            .iter()
            .flat_map(|(key, _)| desired::virtuals(*key, &self.host))
            .collect();
        let before: Vec<(Virtual, Option<DesiredService>)> =
            affected.into_iter().map(|at| (at, self.wanted(at))).collect();

        for (key, frontend) in changes {
            match frontend {
                Some(frontend) => self.frontends.insert(key, frontend),
                None => self.frontends.remove(&key),
            };
        }
        self.frontends.shrink_if_sparse();

        let mut plan = Plan::default();
        let mut stale = StaleConnections::default();
        let mut deletes = Vec::new();
        let mut adds = Vec::new();
        let mut shared = BTreeMap::new();
        let mut deletions = Vec::new();

        for (at, before) in before {
            let after = self.wanted(at);
            if before == after {
                continue;
            }

            let drains = self.draining.remove(&at).unwrap_or_default();
            let current = before
                .as_ref()
                .map(|before| expected_service(at, before, &drains));
            stale.add(at, current.as_ref(), after.as_ref());

            let ops = if after.is_none() {
                &mut deletions
            } else {
                &mut plan.ops
            };
            let drains = compare(at, current.as_ref(), after.as_ref(), ops);
            if !drains.is_empty() {
                self.draining.insert(at, drains);
            }

            self.shared.replace(
                &shared_element_keys(before.as_ref()),
                &shared_element_keys(after.as_ref()),
                &mut shared,
            );
            compare_elements(before.as_ref(), after.as_ref(), &mut deletes, &mut adds);
        }

        plan.ops.append(&mut deletions);

        for (element_key, was_used) in shared {
            let is_used = self.shared.contains(&element_key);
            if is_used && !was_used {
                // A hairpin element in its grace period still exists.
                let exists = self.unused_hairpins.cancel(&element_key);
                if !exists {
                    adds.push((element_key, "".into()));
                }

                if let ElementKey::Bound(ip) = element_key {
                    plan.bind.push(ip);
                }
            } else if was_used && !is_used {
                match element_key {
                    ElementKey::Hairpin(_) => self.unused_hairpins.start(element_key),
                    _ => deletes.push(element_key),
                }

                if let ElementKey::Bound(ip) = element_key {
                    plan.unbind.push(ip);
                }
            }
        }

        plan.assign_elements(deletes, adds, self);
        (plan, stale)
    }

    /// The plan that deletes hairpin elements after their grace period, which covers packets that IPVS has
    /// sent back to their pod but that are not masqueraded yet.
    pub fn collect_garbage(&mut self) -> Plan {
        let mut plan = Plan::default();
        plan.after.deletes = self.unused_hairpins.expire();
        plan
    }

    /// Deletes the drained endpoints of a virtual service, based on the connection counts that the kernel
    /// reports.
    pub fn drained(&mut self, at: Virtual, observed: &[(Destination, Connections)]) -> Vec<Operation> {
        let Some(draining) = self.draining.get_mut(&at) else {
            return Vec::new();
        };

        let mut ops = Vec::new();
        draining.retain(|endpoint| {
            let found = observed
                .iter()
                .find(|(destination, _)| destination.at == *endpoint);
            match found {
                Some((_, connections)) if is_idle(connections) => {
                    ops.push(Operation::DeleteDestination(Identity::Address(at), *endpoint));
                    false
                }
                Some(_) => true,
                None => false,
            }
        });

        if draining.is_empty() {
            self.draining.remove(&at);
        }
        ops
    }
}

#[cfg(test)]
#[path = "fake.rs"]
mod fake;

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
