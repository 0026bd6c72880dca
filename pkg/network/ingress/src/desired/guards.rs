//! Restrictions and headers that the ConfigMap and snippets add to the paths of Ingresses.

use std::collections::HashMap;
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::Builder;
use crate::desired::problem::{Problem, format_rule};
use crate::nginx::annotations::{Effect, Finding};
use crate::routing::defaults::Restrictions;
use crate::routing::path::PathMatch;
use crate::routing::regex::Regex;
use crate::routing::rules::{Access, AccessRule, Guards, Rules};
use crate::routing::settings::{Limits, Settings};
use crate::routing::table::Route;
use crate::view::Ingress;

impl Builder<'_> {
    /// Returns the reason if the controller's ConfigMap makes the paths of an Ingress fail closed.
    pub(super) fn closed_by_config_map(&mut self, key: &ObjectKey, ingress: &Ingress) -> Option<String> {
        let restrictions = &self.view.defaults.restrictions;
        if let Some(finding) = restrictions.closed() {
            return Some(format!("the controller's ConfigMap: {finding}"));
        }

        let texts = &ingress.annotations.texts;
        let (name, reason) = if restrictions.needs_firewall(texts, self.view.defaults.snippets) {
            let reason = "the controller's ConfigMap enables blocking rules, but svcnet has no web \
                          application firewall: set this annotation or that option to false";
            ("enable-modsecurity", reason.to_string())
        } else {
            let (name, word) = texts.iter().find_map(|(name, text)| {
                let word = restrictions
                    .words
                    .iter()
                    .find(|word| text.contains(word.as_str()))?;
                Some((name, word))
            })?;
            let reason =
                format!("annotation-value-word-blocklist of the controller's ConfigMap forbids {word:?}");
            (name.as_str(), reason)
        };
        let finding = Finding {
            name: name.to_string(),
            effect: Effect::refused(reason, true),
        };

        let closed = finding.to_string();
        self.report(key, Problem::Annotation(finding));
        Some(closed)
    }

    /// The source ranges of an Ingress. Its own lists replace those of the ConfigMap.
    pub(super) fn access(&self, settings: &Settings) -> Access {
        let defaults = &self.view.defaults.restrictions;
        if settings.allowed.is_empty() && settings.denied.is_empty() && settings.path_rules.access.is_empty()
        {
            return self.default_access.clone();
        }
        source_ranges(settings, defaults)
    }

    /// Reports an annotation for a whole host that does not protect all its paths. Applying it to other
    /// namespaces would let one tenant block another.
    pub(super) fn report_unprotected_paths(
        &mut self,
        key: &ObjectKey,
        ingress: &Ingress,
        annotation: &str,
        is_protected: impl Fn(&Route) -> bool,
    ) {
        let unprotected = ingress
            .rules
            .iter()
            .filter_map(|rule| self.hosts.get(&rule.host))
            .flat_map(|host| &host.routes)
            .find(|route| !is_protected(route));

        if let Some(route) = unprotected {
            let host = format_rule(&route.host, "");
            let reason = if route.ingress.namespace == key.namespace {
                format!(
                    "an older Ingress has other settings for {host}, which apply instead: make them equal"
                )
            } else {
                format!(
                    "it does not apply to the paths that other namespaces have at {host}: give their \
                     Ingresses the same settings"
                )
            };
            let finding = Finding {
                name: annotation.to_string(),
                effect: Effect::refused(reason, false),
            };
            self.report(key, Problem::Annotation(finding));
        }
    }

    /// Adds the rules of snippets. In nginx, a snippet of one Ingress applies to its whole host; here, only
    /// to the paths of its namespace.
    pub(super) fn add_guards(&mut self, ingresses: &[(&ObjectKey, &Ingress)]) {
        let mut servers: HashMap<(&str, &str), Vec<&Settings>> = HashMap::new();
        for (key, ingress) in ingresses {
            let settings = ingress.annotations.effective(self.view.defaults.snippets);
            if settings.server_rules.is_empty() && settings.server_headers.is_empty() {
                continue;
            }

            if !settings.server_rules.is_empty() {
                self.report_unprotected_paths(key, ingress, "server-snippet", |route| {
                    route.ingress.namespace == key.namespace
                        || route.settings.server_rules == settings.server_rules
                });
            }

            for rule in &ingress.rules {
                let server = servers.entry((&rule.host, &key.namespace)).or_default();
                // Charts repeat a snippet in each of their Ingresses.
                let is_repeated = server.iter().any(|other| {
                    other.server_rules == settings.server_rules
                        && other.server_headers == settings.server_headers
                });
                if !is_repeated {
                    server.push(settings);
                }
            }
        }

        let defaults = &self.view.defaults.restrictions;
        for (name, host) in &mut self.hosts {
            for route in &mut host.routes {
                let server = servers
                    .get(&(name.as_str(), route.ingress.namespace.as_str()))
                    .cloned()
                    .unwrap_or_default();
                route.add_guards(&server, defaults);
            }
        }

        if let Some(route) = &mut self.fallback {
            let settings = route.settings.clone();
            route.add_guards(&[&settings], defaults);
        }
    }
}

/// The rules for a path, without inherited ones.
pub(super) fn source_ranges(settings: &Settings, defaults: &Restrictions) -> Access {
    let allowed = if settings.allowed.is_empty() {
        &defaults.allowed
    } else {
        &settings.allowed
    };
    let denied = if settings.denied.is_empty() {
        &defaults.denied
    } else {
        &settings.denied
    };

    AccessRule::of_lists(allowed, denied)
        .chain(settings.path_rules.access.iter().cloned())
        .chain(defaults.path_rules.access.iter().cloned())
        .collect()
}

fn non_empty<'a>(rules: impl IntoIterator<Item = &'a Arc<Rules>>) -> Vec<Arc<Rules>> {
    rules
        .into_iter()
        .filter(|rules| !rules.is_empty())
        .cloned()
        .collect()
}

impl Route {
    /// A closed route in place of an unsupported pattern, if its Ingress restricts requests. Without it, they
    /// would match another path, which may have the same backend and no restriction.
    pub(super) fn into_placeholder(self, reason: &str) -> Option<Self> {
        let settings = &self.settings;
        let is_unrestricted = self.is_open()
            && self.closed.is_none()
            && settings.path_rules.is_empty()
            && settings.request_headers.is_empty()
            && settings.limits == Limits::default()
            && settings.permanent_redirect.target.is_none()
            && settings.temporal_redirect.target.is_none();
        if is_unrestricted {
            return None;
        }

        Some(Self {
            matcher: PathMatch::Regex(Regex::literal_prefix(&self.path).ok()?),
            closed: Some(reason.to_string()),
            ..self
        })
    }

    fn add_guards(&mut self, server: &[&Settings], defaults: &Restrictions) {
        // The most specific change comes last, and takes precedence.
        let host_level = server.iter().flat_map(|settings| &settings.server_headers);
        let inherited: Vec<_> = defaults
            .server_headers
            .iter()
            .chain(host_level)
            .chain(&defaults.path_headers)
            .cloned()
            .collect();
        if !inherited.is_empty() {
            Arc::make_mut(&mut self.settings)
                .response_headers
                .splice(..0, inherited);
        }

        let host_level = server.iter().map(|settings| &settings.server_rules);
        let server = non_empty(host_level.chain([&defaults.server_rules]));
        let path = non_empty([&self.settings.path_rules, &defaults.path_rules]);

        if self.access.is_empty() {
            // As in nginx, a level without rules inherits those above it.
            self.access = server
                .iter()
                .flat_map(|rules| rules.access.iter().cloned())
                .collect();
        }

        if self.access.is_empty() && !defaults.http_rules.is_empty() {
            self.access = defaults.http_rules.iter().cloned().collect();
        }

        if !server.is_empty() || !path.is_empty() {
            self.guards = Some(Arc::new(Guards { server, path }));
        }
    }
}
