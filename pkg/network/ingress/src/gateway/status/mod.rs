//! Plans status updates for all Gateway API kinds: one write for each status that differs.

mod condition;
mod features;
mod gateways;
mod limits;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Value, json};
use svcnet_model::gateway::GROUP;
use svcnet_model::read::gateway::{Conditions, ParentStatus, Status};
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;
use svcnet_runtime::ResourceName;

use self::condition::{Condition, conditions};
use self::limits::{ANCESTORS_MAX, PARENTS_MAX};
use self::update::StatusUpdate;
use super::CONTROLLER;
use super::attach::{Attachments, Attempt, attach, listeners};
use super::claims::Claims;
use super::desired::check_backend_ref;
use super::index::RouteIndex;
use super::ports::{GatewayPorts, gateway_ports_with_holders, has_load_balancer};
use super::services::ServingNode;
use super::tls_policies;
use crate::routing::entry_point::EntryPoint;
use crate::view::View;
use crate::view::gateway::{CLASSES, Object, TLS_POLICIES};
use crate::view::selection::Selection;

/// The addresses at which the ingress and the nodes are reachable.
#[derive(Debug, Clone, Copy)]
pub struct Addresses<'a> {
    /// The addresses of the ingress.
    pub shared: &'a [String],
    pub nodes: &'a [ServingNode],
    /// Why the API server rejected each Gateway's Service.
    pub refused: &'a BTreeMap<ObjectKey, String>,
}

/// The inputs of all statuses.
pub(crate) struct Planner<'v> {
    view: &'v View,
    index: &'v RouteIndex,
    order: &'v ClaimOrder,
    addresses: Addresses<'v>,
    attached: Attachments<'v>,
    ports: GatewayPorts<'v>,
}

/// A new status for an object.
#[derive(Debug, Clone, PartialEq)]
pub struct Write {
    pub resource: ResourceName,
    pub key: ObjectKey,
    /// The resource version that was read. Other controllers write to the same list, and their entries must
    /// not be lost.
    pub version: Option<String>,
    pub status: Value,
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: status", self.resource.kind, self.key)
    }
}

/// Plans the writes; the result is empty if nothing differs. `now` is the transition time for conditions that
/// change.
pub fn plan(view: &View, addresses: Addresses<'_>, now: &str) -> Vec<Write> {
    plan_with_claims(view, addresses, &ClaimOrder::default(), now)
}

/// Like [`plan`], but `order` decides between routes and Ingresses that have the same host.
pub fn plan_with_claims(view: &View, addresses: Addresses<'_>, order: &ClaimOrder, now: &str) -> Vec<Write> {
    let all = Selection::all(view);
    let index = RouteIndex::of(view, &all);
    Planner::new(view, &index, order, has_load_balancer(view), addresses).plan(&all, Some(true), now)
}

impl<'v> Planner<'v> {
    pub(crate) fn new(
        view: &'v View,
        index: &'v RouteIndex,
        order: &'v ClaimOrder,
        has_load_balancer: bool,
        addresses: Addresses<'v>,
    ) -> Self {
        let attached = index.resolve(view, listeners(view), order);
        let holders = addresses.nodes.iter().flat_map(|node| &node.forwarded);
        let ports = gateway_ports_with_holders(view, &attached, has_load_balancer, holders);
        Self {
            view,
            index,
            order,
            addresses,
            attached,
            ports,
        }
    }

    /// Whether each listener is at the address of the ingress. The statuses of routes depend on the nodes
    /// only through this.
    pub(crate) fn shared_listeners(&self) -> Vec<bool> {
        self.attached
            .listeners
            .iter()
            .map(|at| {
                self.ports
                    .of(at.gateway, at.listener.port)
                    .contains(&EntryPoint::Ingress)
            })
            .collect()
    }

    /// Plans the writes for all classes, Gateways and ListenerSets, and for the selected routes and policies.
    /// `has_retry` is whether the API server stores the `retry` field of HTTPRoutes, if known.
    pub(crate) fn plan(&self, objects: &Selection, has_retry: Option<bool>, now: &str) -> Vec<Write> {
        let view = self.view;
        let mut writes = Vec::new();

        let own_classes = view
            .gateway
            .classes
            .iter()
            .filter(|(_, class)| class.spec == CONTROLLER);
        for (key, class) in own_classes {
            let accepted = Condition::new(
                "Accepted",
                Ok("Accepted"),
                "svcnet serves the Gateways of this class",
            );

            let old = Status::new(&class.status);
            let status = StatusUpdate {
                conditions: Some(conditions(class, old.conditions(), &[accepted], now)),
                supported_features: Some(features::supported(has_retry, old)),
                ..StatusUpdate::default()
            };
            push_if_changed(&mut writes, CLASSES, key, class, &status);
        }

        writes.extend(gateways::plan(
            view,
            &self.attached,
            &self.ports,
            self.addresses,
            now,
        ));
        writes.extend(plan_routes(self, objects, now));
        writes.extend(plan_tls_policies(view, self.index, objects, now));
        writes
    }
}

fn push_if_changed<T>(
    writes: &mut Vec<Write>,
    resource: ResourceName,
    key: &ObjectKey,
    object: &Object<T>,
    update: &StatusUpdate,
) {
    let status = update.apply_to(&object.status);
    if status != object.status {
        writes.push(Write {
            resource,
            key: key.clone(),
            version: object.version.clone(),
            status,
        });
    }
}

/// The entries of `parents` or `ancestors` that other controllers wrote.
fn foreign_entries<'a>(entries: impl Iterator<Item = ParentStatus<'a>>) -> Vec<Value> {
    entries
        .filter(|entry| entry.controller_name() != CONTROLLER)
        .map(|entry| entry.json().clone())
        .collect()
}

/// The entry that svcnet wrote for this reference.
fn own_entry<'a>(
    mut entries: impl Iterator<Item = ParentStatus<'a>>,
    reference: &Value,
) -> Option<ParentStatus<'a>> {
    entries.find(|entry| entry.controller_name() == CONTROLLER && entry.reference() == reference)
}

/// The conditions that svcnet wrote for this reference.
fn own_conditions<'a>(entries: impl Iterator<Item = ParentStatus<'a>>, reference: &Value) -> Conditions<'a> {
    own_entry(entries, reference)
        .map(ParentStatus::conditions)
        .unwrap_or_default()
}

fn plan_routes(planner: &Planner<'_>, objects: &Selection, now: &str) -> Vec<Write> {
    let Planner { view, attached, .. } = planner;
    let is_shared = planner.shared_listeners();
    let claims = Claims {
        ingresses: &planner.index.ingress_hosts,
        order: planner.order,
    };

    let mut writes = Vec::new();
    for (kind, key, route) in objects.routes_in(view) {
        let old = Status::new(&route.status);
        let mut parents = foreign_entries(old.parents());

        // A full list gets no further entries.
        let mut listed = attached.attempts(&view.gateway, kind, key);
        let room = PARENTS_MAX.saturating_sub(parents.len());
        limits::truncate(&mut listed, room, |attempt| {
            own_entry(old.parents(), &attempt.parent.reference).is_some()
        });

        for attempt in &listed {
            let reference = &attempt.parent.reference;
            let previous = own_conditions(old.parents(), reference);

            // Ingresses are not served at a Gateway's dedicated address.
            let shares_address = attempt
                .outcome
                .iter()
                .flatten()
                .any(|binding| is_shared[binding.listener]);
            let claims = shares_address.then_some(&claims);
            let desired = parent_conditions(view, attached, claims, attempt);
            parents.push(json!({
                "parentRef": reference,
                "controllerName": CONTROLLER,
                "conditions": conditions(route, previous, &desired, now),
            }));
        }

        if old.parents().map(ParentStatus::json).ne(&parents) {
            let status = StatusUpdate {
                parents: Some(parents),
                ..StatusUpdate::default()
            };
            push_if_changed(&mut writes, kind.resource(), key, route, &status);
        }
    }

    writes
}

/// Builds the conditions of a route for one parent. `claims` holds the hosts of Ingresses at the same
/// address.
fn parent_conditions(
    view: &View,
    attached: &Attachments<'_>,
    claims: Option<&Claims<'_>>,
    attempt: &Attempt<'_>,
) -> Vec<Condition> {
    let rules = &attempt.route.spec.rules;
    let invalid = rules.iter().enumerate().find_map(|(index, rule)| {
        let reason = rule.unsupported.as_ref()?;
        Some(format!("spec.rules[{index}]: {reason}"))
    });
    let all_invalid = rules.iter().all(|rule| rule.unsupported.is_some());

    let mut first_conflict = None;
    let mut all_conflict = true;
    for binding in attempt.outcome.iter().flatten() {
        let gateway_listener = &attached.listeners[binding.listener];
        for host in &binding.hostnames {
            match claims.and_then(|claims| claims.holder(host, attempt, gateway_listener)) {
                Some(holder) => {
                    first_conflict.get_or_insert_with(|| {
                        format!("{host} belongs to the Ingress {holder}, which claimed it first")
                    });
                }
                None => all_conflict = false,
            }
        }
    }

    let accepted = match (&attempt.outcome, &invalid) {
        (Err(error), _) => Condition::new("Accepted", Err(error.reason()), error),
        (Ok(_), Some(reason)) if all_invalid => Condition::new("Accepted", Err("UnsupportedValue"), reason),
        (Ok(_), _) => match first_conflict {
            Some(conflict) if all_conflict => Condition::new("Accepted", Err("HostTaken"), conflict),
            Some(conflict) => Condition::new(
                "Accepted",
                Ok("Accepted"),
                format!("served without a host: {conflict}"),
            ),
            None => Condition::new("Accepted", Ok("Accepted"), "the Gateway serves the route"),
        },
    };

    let mut conditions = vec![accepted];
    if !all_invalid && let Some(reason) = invalid {
        let text = format!("requests that match this rule fail: {reason}");
        conditions.push(Condition::new("PartiallyInvalid", Ok("UnsupportedValue"), text));
    }

    let mut backends = rules
        .iter()
        .flat_map(|rule| rule.required_backends().chain(rule.mirror_backends()));
    let unusable = backends.find_map(|backend| {
        let error = check_backend_ref(view, attempt.kind, attempt.key, backend).err()?;
        Some((error.reason(), error.describe(view, backend)))
    });
    conditions.push(match unusable {
        None => Condition::new("ResolvedRefs", Ok("ResolvedRefs"), "all references are valid"),
        Some((reason, message)) => Condition::new("ResolvedRefs", Err(reason), message),
    });

    conditions
}

/// Plans the statuses of BackendTLSPolicies, with one ancestor for each Gateway that routes to their
/// Services.
fn plan_tls_policies(view: &View, index: &RouteIndex, objects: &Selection, now: &str) -> Vec<Write> {
    let mut writes = Vec::new();
    for key in &objects.tls_policies {
        let Some(policy) = view.gateway.tls_policies.get(key) else {
            continue;
        };
        let gateways: BTreeSet<&ObjectKey> = policy
            .spec
            .targets
            .iter()
            .flat_map(|(name, _)| index.gateways.get(&ObjectKey::new(&key.namespace, name)))
            .collect();

        let old = Status::new(&policy.status);
        let mut ancestors = foreign_entries(old.ancestors());

        // A full list gets no further entries. The policy still applies to the omitted Gateways, so that
        // their connections are verified.
        let mut references: Vec<Value> = gateways.into_iter().map(gateway_reference).collect();
        let room = ANCESTORS_MAX.saturating_sub(ancestors.len());
        limits::truncate(&mut references, room, |reference| {
            own_entry(old.ancestors(), reference).is_some()
        });

        let checked = tls_policies::check(view, key, policy);
        for reference in references {
            let desired = match &checked {
                Ok(()) => [
                    Condition::new(
                        "Accepted",
                        Ok("Accepted"),
                        "connections to the Services are verified",
                    ),
                    Condition::new("ResolvedRefs", Ok("ResolvedRefs"), "all references are valid"),
                ],
                Err(error) => error.conditions(),
            };

            let previous = own_conditions(old.ancestors(), &reference);
            ancestors.push(json!({
                "ancestorRef": reference,
                "controllerName": CONTROLLER,
                "conditions": conditions(policy, previous, &desired, now),
            }));
        }

        if old.ancestors().map(ParentStatus::json).ne(&ancestors) {
            let status = StatusUpdate {
                ancestors: Some(ancestors),
                ..StatusUpdate::default()
            };
            push_if_changed(&mut writes, TLS_POLICIES, key, policy, &status);
        }
    }

    writes
}

fn gateway_reference(gateway: &ObjectKey) -> Value {
    json!({
        "group": GROUP,
        "kind": "Gateway",
        "namespace": gateway.namespace,
        "name": gateway.name,
    })
}

/// The problems of a Gateway's listeners, one sentence each.
pub(crate) fn problems(view: &View, gateway: &ObjectKey) -> Vec<String> {
    listeners(view)
        .of(gateway)
        .filter_map(|gateway_listener| {
            let problem = gateway_listener.problem()?;
            Some(format!("listener {}: {problem}", gateway_listener.listener.name))
        })
        .collect()
}

/// Why a route for this host is not served.
pub(crate) fn unattached_reason(view: &View, host: &str) -> Option<String> {
    let attached = attach(view);
    let mut matching = attached
        .parents
        .iter()
        .filter(|attempt| attempt.route.spec.hostnames.iter().any(|name| name == host));
    matching.find_map(|attempt| {
        let gateway = attempt.gateway;
        let reason = match &attempt.outcome {
            Err(reason) => reason.to_string(),
            Ok(bindings) => bindings
                .iter()
                .find_map(|binding| attached.listeners.get(binding.listener)?.problem())?,
        };
        Some(format!(
            "{} {} matches the host, but is not served by the Gateway {gateway}: {reason}",
            attempt.kind.name(),
            attempt.key
        ))
    })
}
