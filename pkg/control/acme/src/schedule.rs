//! Decides when each order is due, and which of the due ones start. Pure.

use std::collections::{BTreeMap, BTreeSet};

use svcnet_model::acme;
use svcnet_model::types::ObjectKey;

use crate::domains::validated_name;
use crate::limits::{Delay, Limits, Urgency};
use crate::plan::Failure;
use crate::view::Request;

/// An order for a host that does not respond takes as long as the CA's timeouts. These limits leave room for
/// other objects and namespaces meanwhile.
const ORDERS_MAX: usize = 8;
const ORDERS_PER_NAMESPACE_MAX: usize = 4;
const ORDERS_PER_OBJECT_MAX: usize = 2;
const REMOVALS_MAX: usize = 4;
/// The TXT records of running orders. They leave room in the journal for the default certificate.
const RECORDS_MAX: usize = 150;
const RECORDS_PER_NAMESPACE_MAX: usize = 100;

/// A request, with all that decides the time of its order.
pub(crate) struct Candidate<'a> {
    pub(crate) secret: &'a ObjectKey,
    pub(crate) request: &'a Request,
    /// The scheduled renewal. `None` if the Secret has no suitable certificate.
    pub(crate) renew_at: Option<i64>,
    /// The renewal time that the CA suggests.
    pub(crate) suggested_at: Option<i64>,
    /// Whether the current certificate is renewed too often for the limit on duplicates.
    pub(crate) is_short_lived: bool,
    pub(crate) failure: Option<Failure>,
}

/// The orders and record removals in progress.
///
/// Only one of them at a time concerns a name. So each failed validation is counted before the next one
/// starts, and no record is removed while an order needs it.
#[derive(Default)]
pub(crate) struct Slots {
    orders: BTreeMap<ObjectKey, Request>,
    removals: usize,
    busy_names: BTreeSet<String>,
    /// The number of the latest order of each namespace.
    turns: BTreeMap<String, u64>,
    started: u64,
}

/// The rank of a due order. The lowest starts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    urgency: Urgency,
    orders_of_namespace: usize,
    turn_of_namespace: u64,
    orders_of_object: usize,
    attempts: usize,
}

impl Candidate<'_> {
    pub(crate) fn urgency(&self) -> Urgency {
        if *self.secret == acme::wildcard_secret() {
            Urgency::Default
        } else if self.renew_at.is_some() {
            Urgency::Renewal
        } else {
            Urgency::New
        }
    }

    /// When the Secret needs a new certificate, regardless of failures.
    pub(crate) fn needed_at(&self, limits: &Limits, now: i64) -> i64 {
        let Some(renew_at) = self.renew_at else {
            return 0;
        };

        match self.suggested_at {
            // Early renewals count as duplicates, or a CA that always suggests one would cause a loop.
            Some(suggested_at) if suggested_at < renew_at => {
                let delay = limits.duplicate_delay(&self.request.hosts, now);
                let allowed_at = delay.map_or(0, |delay| delay.until);
                suggested_at.max(allowed_at).min(renew_at)
            }
            Some(suggested_at) => suggested_at,
            None => renew_at,
        }
    }

    /// The limit that postpones the order the longest.
    pub(crate) fn delay(&self, limits: &Limits, now: i64) -> Option<Delay> {
        let hosts = &self.request.hosts;
        let mut delays = vec![
            limits.order_delay(&self.secret.namespace, self.urgency(), now),
            limits.validation_delay(hosts, now),
        ];
        if !self.is_short_lived {
            delays.push(limits.duplicate_delay(hosts, now));
        }
        if !self.request.dns_hosts.is_empty() {
            delays.push(limits.dns_pause.clone());
        }

        delays.into_iter().flatten().max_by_key(|delay| delay.until)
    }

    pub(crate) fn due_at(&self, limits: &Limits, now: i64) -> i64 {
        let retry_at = self
            .failure
            .as_ref()
            .map_or(0, |failure| failure.next_attempt_at(now));
        let allowed_at = self.delay(limits, now).map_or(0, |delay| delay.until);
        self.needed_at(limits, now).max(retry_at).max(allowed_at)
    }
}

/// Removes the orders that share a name with the default certificate, while failed validations delay that.
/// Otherwise they could use each attempt as soon as it is available.
pub(crate) fn yield_to_default(
    due: &mut Vec<&Candidate<'_>>,
    all: &[Candidate<'_>],
    limits: &Limits,
    now: i64,
) {
    let Some(default) = all
        .iter()
        .find(|candidate| candidate.urgency() == Urgency::Default)
    else {
        return;
    };
    let hosts = &default.request.hosts;
    if default.needed_at(limits, now) > now || limits.validation_delay(hosts, now).is_none() {
        return;
    }

    let names: BTreeSet<&str> = hosts.iter().map(|host| validated_name(host)).collect();
    due.retain(|candidate| {
        let mut own = candidate.request.hosts.iter();
        !own.any(|host| names.contains(validated_name(host)))
    });
}

impl Slots {
    /// Reserves a slot for the most urgent of the due orders that has room, and returns it.
    pub(crate) fn start_order<'a, 'b>(&mut self, due: &[&'a Candidate<'b>]) -> Option<&'a Candidate<'b>> {
        if self.orders.len() >= ORDERS_MAX {
            return None;
        }

        let (_, next) = due
            .iter()
            .filter_map(|candidate| Some((self.rank(candidate)?, *candidate)))
            .min_by(|(left, _), (right, _)| left.cmp(right))?;

        self.started += 1;
        self.turns.insert(next.secret.namespace.clone(), self.started);
        self.orders.insert(next.secret.clone(), next.request.clone());
        for host in &next.request.hosts {
            self.busy_names.insert(validated_name(host).to_string());
        }
        Some(next)
    }

    pub(crate) fn finish_order(&mut self, secret: &ObjectKey) -> Option<Request> {
        let request = self.orders.remove(secret)?;
        for host in &request.hosts {
            self.busy_names.remove(validated_name(host));
        }
        Some(request)
    }

    /// Reserves a slot for removing a record of a validated name. Returns whether there is room.
    pub(crate) fn start_removal(&mut self, name: &str) -> bool {
        if self.removals >= REMOVALS_MAX || self.busy_names.contains(name) {
            return false;
        }

        self.removals += 1;
        self.busy_names.insert(name.to_string());
        true
    }

    pub(crate) fn finish_removal(&mut self, name: &str) {
        self.removals -= 1;
        self.busy_names.remove(name);
    }

    /// Whether an order or a removal concerns one of the request's hosts.
    pub(crate) fn is_busy(&self, request: &Request) -> bool {
        let mut names = request.hosts.iter().map(|host| validated_name(host));
        names.any(|name| self.busy_names.contains(name))
    }

    /// Forgets the turns of namespaces without requests.
    pub(crate) fn prune(&mut self, requests: &BTreeMap<ObjectKey, Request>) {
        let namespaces: BTreeSet<&String> = requests.keys().map(|secret| &secret.namespace).collect();
        self.turns.retain(|namespace, _| namespaces.contains(namespace));
    }

    /// Returns `None` if the order cannot start now.
    fn rank(&self, candidate: &Candidate<'_>) -> Option<Rank> {
        if self.orders.contains_key(candidate.secret) || self.is_busy(candidate.request) {
            return None;
        }

        let namespace = &candidate.secret.namespace;
        let mut rank = Rank {
            urgency: candidate.urgency(),
            orders_of_namespace: 0,
            turn_of_namespace: self.turns.get(namespace).copied().unwrap_or_default(),
            orders_of_object: 0,
            attempts: candidate.failure.as_ref().map_or(0, |failure| failure.attempts),
        };
        let mut records = candidate.request.dns_hosts.len();
        let mut records_of_namespace = records;
        for (secret, request) in &self.orders {
            records += request.dns_hosts.len();
            if secret.namespace == *namespace {
                records_of_namespace += request.dns_hosts.len();
            }
            rank.orders_of_namespace += usize::from(secret.namespace == *namespace);
            rank.orders_of_object += usize::from(request.object_ref == candidate.request.object_ref);
        }

        let needs_records = !candidate.request.dns_hosts.is_empty() && rank.urgency != Urgency::Default;
        if needs_records && (records > RECORDS_MAX || records_of_namespace > RECORDS_PER_NAMESPACE_MAX) {
            return None;
        }
        if rank.orders_of_namespace >= ORDERS_PER_NAMESPACE_MAX
            || rank.orders_of_object >= ORDERS_PER_OBJECT_MAX
        {
            return None;
        }
        Some(rank)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domains::hosts;
    use crate::plan::Cause;
    use crate::view::secret_reference;

    /// Requests by Secret. Each Secret is named after its host, and one named `old` has a certificate.
    #[derive(Default)]
    struct Requests(BTreeMap<ObjectKey, Request>);

    impl Requests {
        fn add(&mut self, namespace: &str, object: &str, host: &str) {
            let request = Request {
                hosts: hosts(&[host]),
                dns_hosts: hosts(&[]),
                object_ref: secret_reference(&ObjectKey::new(namespace, object)),
            };
            self.0.insert(ObjectKey::new(namespace, host), request);
        }

        fn candidates(&self) -> Vec<Candidate<'_>> {
            let mut candidates = Vec::new();
            for (secret, request) in &self.0 {
                candidates.push(Candidate {
                    secret,
                    request,
                    renew_at: if secret.name == "old" { Some(1000) } else { None },
                    suggested_at: None,
                    is_short_lived: false,
                    failure: None,
                });
            }
            candidates
        }

        fn start_all(&self, slots: &mut Slots) -> Vec<String> {
            let candidates = self.candidates();
            let due = Vec::from_iter(&candidates);

            let mut started = Vec::new();
            while let Some(candidate) = slots.start_order(&due) {
                started.push(candidate.secret.to_string());
            }
            started
        }
    }

    #[test]
    fn one_object_leaves_room_for_others() {
        let mut requests = Requests::default();
        for index in 10..30 {
            requests.add("amber", "many", &format!("h{index}"));
        }
        let mut slots = Slots::default();
        assert_eq!(requests.start_all(&mut slots), ["amber/h10", "amber/h11"]);

        requests.add("amber", "other", "x");
        requests.add("blue", "web", "y");
        assert_eq!(requests.start_all(&mut slots), ["blue/y", "amber/x"]);
    }

    #[test]
    fn renewals_precede_new_requests_and_namespaces_take_turns() {
        let mut requests = Requests::default();
        for index in 0..9 {
            requests.add(&format!("n{index}"), "web", &format!("h{index}"));
        }
        requests.add("z", "web", "old");

        let mut slots = Slots::default();
        let started = requests.start_all(&mut slots);
        assert_eq!(started.len(), ORDERS_MAX);
        assert_eq!(started[0], "z/old");

        slots.finish_order(&ObjectKey::new("n0", "h0"));
        assert_eq!(requests.start_all(&mut slots), ["n7/h7"]);
    }

    #[test]
    fn a_name_has_one_order_or_removal_at_a_time() {
        let mut requests = Requests::default();
        requests.add("a", "first", "*.h");
        requests.add("a", "second", "h");

        let mut slots = Slots::default();
        assert!(slots.start_removal("h"));
        assert!(requests.start_all(&mut slots).is_empty());

        slots.finish_removal("h");
        assert_eq!(requests.start_all(&mut slots), ["a/*.h"]);
        assert!(!slots.start_removal("h"));
    }

    #[test]
    fn duplicates_delay_renewals_unless_the_certificate_is_short_lived() {
        let mut requests = Requests::default();
        requests.add("a", "web", "old");
        let mut candidate = requests.candidates().remove(0);
        let mut limits = Limits::default();

        candidate.suggested_at = Some(1200);
        assert_eq!(candidate.due_at(&limits, 0), 1200);
        candidate.suggested_at = Some(10);
        assert_eq!(candidate.due_at(&limits, 0), 10);

        for _ in 0..5 {
            limits.add_duplicate(&candidate.request.hosts, 0);
        }
        assert_eq!(candidate.due_at(&limits, 0), 34 * 3600);
        candidate.is_short_lived = true;
        assert_eq!(candidate.due_at(&limits, 0), 1000);
    }

    #[test]
    fn failing_orders_for_its_domain_cannot_starve_the_default_certificate() {
        let mut requests = Requests::default();
        requests.add("red", "web", "h");
        requests.add("red", "web", "other");
        let mut default = requests.0[&ObjectKey::new("red", "h")].clone();
        default.hosts = hosts(&["h", "*.h"]);
        requests.0.insert(acme::wildcard_secret(), default);

        let mut limits = Limits::default();
        for _ in 0..3 {
            limits.start_validation("h", Cause::Refused, 0);
        }

        let candidates = requests.candidates();
        let mut due = Vec::from_iter(&candidates[1..]);
        assert_eq!(due[0].due_at(&limits, 1000), 0);
        yield_to_default(&mut due, &candidates, &limits, 1000);
        assert_eq!(
            Vec::from_iter(due.iter().map(|due| due.secret.name.as_str())),
            ["other"]
        );
    }

    #[test]
    fn one_namespace_cannot_fill_the_journal() {
        let mut requests = Requests::default();
        requests.add("blue", "web", "b");
        requests.add("red", "first", "r1");
        requests.add("red", "second", "r2");
        for request in requests.0.values_mut() {
            request.dns_hosts = (0..60).map(|number| number.to_string()).collect();
        }

        assert_eq!(requests.start_all(&mut Slots::default()), ["blue/b", "red/r1"]);
    }
}
