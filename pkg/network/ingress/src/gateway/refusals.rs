//! The parts of Gateway API objects that are not served as written.

mod missing_targets;

use std::collections::HashSet;

use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;
use svcnet_runtime::feature::ProblemId;

use super::attach::{Attempt, GatewayListener, listeners};
use super::desired::check_backend_ref;
use super::index::RouteIndex;
use super::mutual_tls::backend_certificate;
use super::tls_policies::{self, PolicyError};
use crate::view::View;
use crate::view::gateway::covers;
use crate::view::selection::Selection;

pub(crate) struct Refusal<'v> {
    pub(crate) id: ProblemId,
    pub(crate) kind: &'static str,
    pub(crate) key: &'v ObjectKey,
    pub(crate) text: String,
    /// Whether `svcnet status` derives a finding from the object's conditions.
    pub(crate) has_finding: bool,
}

impl<'v> Refusal<'v> {
    fn new(kind: &'static str, key: &'v ObjectKey, text: String) -> Self {
        Self {
            id: ProblemId::ObjectRefused,
            kind,
            key,
            text,
            has_finding: false,
        }
    }
}

/// The refusals of the selected routes.
pub(crate) fn of_routes<'v>(view: &'v View, objects: &'v Selection) -> Vec<Refusal<'v>> {
    let mut found = missing_targets::of_routes(view, objects);
    let attached = listeners(view);
    for (kind, key) in &objects.routes {
        for attempt in attached.attempts(&view.gateway, *kind, key) {
            found.extend(route_problem(view, &attempt).map(|text| Refusal {
                has_finding: true,
                ..Refusal::new(kind.name(), key, text)
            }));
        }
    }
    found
}

/// The refusals of Gateways, ListenerSets and policies. `unavailable` are the Secrets that may exist,
/// although the view lacks them.
pub(crate) fn of_other_kinds<'v>(
    view: &'v View,
    index: &RouteIndex,
    order: &ClaimOrder,
    unavailable: &HashSet<&ObjectKey>,
) -> Vec<Refusal<'v>> {
    let mut found = missing_targets::of_other_kinds(view);
    if view.gateway.own_gateways().next().is_none() {
        return found;
    }

    let attached = index.resolve(view, listeners(view), order);
    for listener in &attached.listeners {
        let mut secrets = listener.listener.certificates.iter().flatten();
        if !secrets.any(|secret| unavailable.contains(secret)) {
            found.extend(of_listener(listener));
        }
    }
    for (key, gateway) in view.gateway.own_gateways() {
        if unavailable.is_empty()
            && let Err(error) = backend_certificate(view, key)
        {
            found.push(Refusal::new("Gateway", key, error.to_string()));
        }

        for (name, set) in view.gateway.listener_sets.iter() {
            if set.spec.gateway.as_ref() == Some(key) && !view.gateway.allows_set((key, &gateway.spec), name)
            {
                let text =
                    format!("spec.allowedListeners of the Gateway {key} does not include this namespace");
                found.push(Refusal::new("ListenerSet", name, text));
            }
        }
    }

    // A policy that no route of svcnet needs may be meant for another controller.
    for (key, policy) in view.gateway.tls_policies.iter() {
        let mut targets = policy.spec.targets.iter();
        if targets.any(|(name, _)| index.is_backend(&ObjectKey::new(&key.namespace, name)))
            && let Err(error) = tls_policies::check(view, key, policy)
        {
            let mut refusal = Refusal::new("BackendTLSPolicy", key, error.to_string());
            if matches!(error, PolicyError::Conflicted(_)) {
                refusal.id = ProblemId::SettingIgnored;
            }
            found.push(refusal);
        }
    }
    found
}

fn of_listener<'v>(listener: &GatewayListener<'v>) -> Option<Refusal<'v>> {
    let (kind, key) = match listener.set {
        Some(set) => ("ListenerSet", set),
        None => ("Gateway", listener.gateway),
    };
    let mut why = listener.problem().or_else(|| certificate_mismatch(listener))?;
    if listener.accepted.is_err()
        && let Some(reference) = listener.unresolved()
    {
        why = format!("{why}; {reference}");
    }

    Some(Refusal {
        // A tunnel or CDN in front may accept a certificate for another name.
        id: match listener.problem() {
            Some(_) => ProblemId::ObjectRefused,
            None => ProblemId::SettingIgnored,
        },
        has_finding: listener.set.is_none() && !listener.is_programmed(),
        ..Refusal::new(kind, key, format!("listener {}: {why}", listener.listener.name))
    })
}

/// Reports a listener whose certificates are for none of the hosts that it serves.
fn certificate_mismatch(listener: &GatewayListener<'_>) -> Option<String> {
    let host = &listener.listener.hostname;
    let certificates = &listener.certificates.usable;
    let names: Vec<&str> = certificates
        .iter()
        .flat_map(|certificate| &certificate.names)
        .map(String::as_str)
        .collect();

    let is_covered = certificates.iter().any(|certificate| certificate.covers(host))
        || names.iter().any(|name| covers(host, name));
    if names.is_empty() || is_covered {
        return None;
    }
    Some(format!(
        "its certificate is for {}, not for {host}, so clients reject it",
        names.join(", ")
    ))
}

fn route_problem(view: &View, attempt: &Attempt<'_>) -> Option<String> {
    if let Err(rejection) = &attempt.outcome {
        return Some(format!(
            "not accepted by the Gateway {}: {rejection}",
            attempt.gateway
        ));
    }

    attempt
        .route
        .spec
        .rules
        .iter()
        .enumerate()
        .find_map(|(index, rule)| {
            let mut backends = rule
                .backends
                .iter()
                .chain(rule.auth_service())
                .chain(rule.mirror_backends());
            let why = match &rule.unsupported {
                Some(why) => why.to_string(),
                None => backends.find_map(|backend| {
                    let error = check_backend_ref(view, attempt.kind, attempt.key, backend).err()?;
                    Some(error.describe(view, backend))
                })?,
            };
            Some(format!("spec.rules[{index}]: {why}"))
        })
}
