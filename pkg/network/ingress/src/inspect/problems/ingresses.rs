//! The problems of Ingresses.

use std::collections::{BTreeSet, HashSet};

use svcnet_model::types::ObjectKey;
use svcnet_runtime::feature;
use svcnet_runtime::feature::ProblemId::{self, DependencyUnreachable, ObjectRefused, SettingIgnored};

use super::{Problems, missing_service, needs_backend, problem};
use crate::desired::problem::{Problem, format_rule};
use crate::desired::{Desired, looks_like_pattern};
use crate::inspect::report::missing_class;
use crate::nginx::annotations::values::networks;
use crate::nginx::annotations::{Effect, Finding, is_misspelled_restriction};
use crate::routing::path::PathMatch;
use crate::routing::table::{Name, Unavailable};
use crate::view::selection::Selection;
use crate::view::{CONTROLLERS, ClassName, Ingress, View};

pub(super) const KIND: &str = "Ingress";

pub(super) fn add(
    view: &View,
    desired: &Desired,
    objects: &Selection,
    unavailable: &HashSet<&ObjectKey>,
    all: &mut Problems,
) {
    for (key, ingress) in objects.ingresses_in(view) {
        let Some(problems) = desired.problems.get(key) else {
            continue;
        };

        for found in problems {
            let reported = match found {
                Problem::Annotation(finding) if is_unknown(finding) => {
                    ignored(key, &finding.name, &finding.to_string())
                }
                _ => problem(id(found), KIND, key, found),
            };
            match found {
                Problem::Certificate { secret, .. }
                | Problem::ClosingSecret { secret, .. }
                | Problem::Passwords { secret, .. }
                    if unavailable.contains(&ObjectKey::new(&key.namespace, secret)) => {}
                Problem::Certificate { .. } | Problem::ClosingSecret { .. } => all.routes.push(reported),
                // The requests for these hosts do not arrive at this Ingress.
                Problem::Taken { host, .. }
                | Problem::NoMainIngress { host, .. }
                | Problem::AliasTaken(host) => {
                    all.settings.push(reported.with_hosts([host]));
                }
                _ => all.settings.push(reported),
            }
        }

        for text in ineffective_settings(view, desired, key, ingress) {
            let (name, _) = text.split_once(": ").unwrap_or_default();
            all.settings.push(ignored(key, name, &text));
        }

        if let Some(url) = &ingress.annotations.settings.external_auth.url
            && let Some(why) = missing_service(view, url)
        {
            let list = match view.auth_service(ingress) {
                Some(_) => &mut all.routes,
                None => &mut all.settings,
            };
            let text = format!("requests get 500: auth-url: {why}");
            list.push(problem(DependencyUnreachable, KIND, key, &text));
        }
    }

    for (key, text) in unserved(view, desired, objects) {
        all.routes.push(problem(ObjectRefused, KIND, key, &text));
    }
}

fn is_unknown(finding: &Finding) -> bool {
    finding.name.contains('/') || is_misspelled_restriction(&finding.name)
}

/// The problem of an annotation that has no effect at all.
fn ignored(key: &ObjectKey, name: &str, text: &str) -> feature::Problem {
    match id_if_ignored(name) {
        ObjectRefused => {
            let text = format!("{text} (requests are served without this restriction)");
            problem(ObjectRefused, KIND, key, &text)
        }
        id => problem(id, KIND, key, &text),
    }
}

fn id(problem: &Problem) -> ProblemId {
    match problem {
        Problem::Annotation(Finding {
            effect: Effect::Refused { closes: true, .. },
            ..
        })
        | Problem::Path { .. }
        | Problem::Certificate { .. }
        | Problem::ClosingSecret { .. }
        | Problem::ConfigMap { .. }
        | Problem::Passwords { .. } => ObjectRefused,
        // A snippet can close some paths of its Ingress.
        Problem::Annotation(finding) if finding.to_string().contains(" get 503") => ObjectRefused,
        Problem::Annotation(finding) => id_if_ignored(&finding.name),
        Problem::Taken { .. }
        | Problem::AliasTaken(_)
        | Problem::NoMainIngress { .. }
        | Problem::NoPassthrough { .. } => SettingIgnored,
    }
}

/// An ignored annotation is an error if it is meant to keep clients out. Its name may be misspelled, or have
/// another controller's prefix.
fn id_if_ignored(name: &str) -> ProblemId {
    const RESTRICTIONS: [&str; 7] = [
        "auth-secret",
        "auth-tls-match-cn",
        "auth-tls-secret",
        "auth-tls-verify-client",
        "auth-type",
        "auth-url",
        "list-source",
    ];

    if RESTRICTIONS.iter().any(|part| name.contains(part)) || is_misspelled_restriction(name) {
        ObjectRefused
    } else {
        SettingIgnored
    }
}

/// Valid settings that lack something else to take effect. The text of an annotation starts with its name.
fn ineffective_settings(view: &View, desired: &Desired, key: &ObjectKey, ingress: &Ingress) -> Vec<String> {
    let annotations = &ingress.annotations;
    let settings = &annotations.settings;

    // Only the annotations of other controllers keep their prefix.
    let mut texts: Vec<String> = annotations
        .findings
        .iter()
        .filter(|finding| finding.name.contains('/') && matches!(finding.effect, Effect::WithoutEffect(_)))
        .map(ToString::to_string)
        .collect();

    let is_set = |name: &str| annotations.texts.get(name).is_some_and(|text| !text.is_empty());
    for (prefix, switch) in [
        ("auth-secret", "auth-type"),
        ("auth-signin", "auth-url"),
        ("auth-tls-match-cn", "auth-tls-secret"),
        ("auth-tls-verify-client", "auth-tls-secret"),
        ("canary-", "canary"),
        ("cors-", "enable-cors"),
        ("session-cookie-", "affinity"),
    ] {
        let mut given = annotations.texts.iter();
        if !is_set(switch)
            && let Some((name, _)) = given.find(|(name, value)| {
                name.starts_with(prefix) && !matches!(value.as_str(), "" | "off" | "false")
            })
        {
            texts.push(format!("{name}: no effect: {switch} is not set"));
        }
    }

    if let Some(text) = annotations.texts.get("whitelist-source-range")
        && is_set("allowlist-source-range")
        && let Ok(ignored) = networks(text)
        && BTreeSet::from_iter(&ignored) != BTreeSet::from_iter(&settings.allowed)
    {
        texts.push("whitelist-source-range: no effect: allowlist-source-range takes precedence".to_string());
    }
    if settings.ssl_passthrough && !view.defaults.ssl_passthrough {
        texts.push(
            "ssl-passthrough: no effect: enable-ssl-passthrough is not set in the controller's ConfigMap"
                .to_string(),
        );
    }
    if let Some(name) = &settings.default_backend
        && view.services.get(&ObjectKey::new(&key.namespace, name)).is_none()
    {
        texts.push(format!(
            "default-backend: the Service {}/{name} does not exist",
            key.namespace
        ));
    }
    if let Some(url) = &settings.mirror.target
        && let Some(why) = missing_service(view, url)
    {
        texts.push(format!("mirror-target: {why}"));
    }

    // A canary uses the matchers of its main Ingress.
    for rule in ingress.rules.iter().filter(|_| !settings.canary.enabled) {
        for path in &rule.paths {
            let is_literal = !matches!(path.matcher, Ok(PathMatch::Regex(_)) | Err(_));
            if is_literal
                && looks_like_pattern(&path.path)
                && !desired.is_pattern(key, &rule.host, &path.path)
            {
                let rule = format_rule(&rule.host, &path.path);
                texts.push(format!(
                    "{rule} is matched literally, because use-regex is not set"
                ));
            }
        }
    }
    texts
}

/// Ingresses without a class, and backends that do not exist. A lack of endpoints is part of every start, and
/// is only reported once requests fail.
fn unserved<'a>(
    view: &'a View,
    desired: &'a Desired,
    objects: &'a Selection,
) -> BTreeSet<(&'a ObjectKey, String)> {
    // Some controllers serve the Ingresses without a class.
    let has_other_controller = view
        .classes
        .iter()
        .any(|(_, class)| !CONTROLLERS.contains(&class.controller.as_str()));

    let mut found = BTreeSet::new();
    for (key, ingress) in objects.ingresses_in(view) {
        if ingress.addresses.is_empty()
            && !desired.problems.contains_key(key)
            && (ingress.class != ClassName::Default || !has_other_controller)
            && let Some(why) = view
                .withheld(&ingress.class)
                .or_else(|| missing_class(view, &ingress.class))
        {
            found.insert((key, format!("not served: {why}")));
        }
    }

    let hosts: BTreeSet<&String> = objects
        .ingresses_in(view)
        .flat_map(|(_, ingress)| &ingress.rules)
        .map(|rule| &rule.host)
        .collect();
    for table in desired.tables() {
        let names = hosts.iter().filter_map(|host| table.names.get(host));
        let routes = names.flat_map(|name| match name {
            Name::Serves(host) => &host.routes[..],
            Name::AliasOf(_) | Name::RedirectsTo(_) => &[],
        });
        // The route of `--default-backend-service` has no Ingress.
        for route in routes
            .chain(&table.fallback)
            .filter(|route| !route.ingress.name.is_empty())
        {
            let canaries = route
                .canaries
                .iter()
                .map(|canary| (&canary.ingress, &canary.backend));
            for (key, backend) in canaries.chain([(&route.ingress, &route.backend)]) {
                if let Err(why) = &backend.endpoints
                    && *why != Unavailable::NoEndpoint
                    && objects.ingresses.contains(key)
                    && needs_backend(view, route)
                {
                    found.insert((key, format!("backend {backend}: {why}")));
                }
            }
        }
    }
    found
}
