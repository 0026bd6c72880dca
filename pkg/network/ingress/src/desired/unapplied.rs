//! Closes the routes that depend on a directive which is harmless for all others.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::HeaderName;

use super::Builder;
use crate::desired::problem::Problem;
use crate::nginx::annotations::{Effect, Finding};
use crate::routing::defaults::Defaults;
use crate::routing::rules::{Guards, Rules, Test};
use crate::routing::settings::{HeaderAction, HeaderChange, Limits};
use crate::routing::step::{Step, Unapplied};
use crate::routing::table::Route;
use crate::routing::template::{Template, Variable};

impl Builder<'_> {
    pub(super) fn close_for_unapplied_directives(&mut self) {
        let mut reported = BTreeSet::new();
        let routes = self.hosts.values_mut().flat_map(|host| &mut host.routes);
        for route in routes.chain(&mut self.fallback) {
            let Some(guards) = route.guards.clone() else {
                continue;
            };
            for step in guards.steps() {
                if let Step::Unapplied(directive) = step
                    && let Some(reason) = route.do_without(*directive, &guards, &self.view.defaults)
                {
                    route.closed.get_or_insert_with(|| reason.to_string());
                    reported.insert((route.ingress.clone(), reason));
                }
            }
        }

        for (key, reason) in reported {
            let finding = Finding {
                name: "snippet".to_string(),
                effect: Effect::refused(reason, true),
            };
            self.report(&key, Problem::Annotation(finding));
        }
    }
}

impl Route {
    /// Makes the route safe without a directive, or returns why it must be closed.
    fn do_without(
        &mut self,
        directive: Unapplied,
        guards: &Guards,
        defaults: &Defaults,
    ) -> Option<&'static str> {
        match directive {
            Unapplied::RealIp if self.checks_address(guards, defaults) => Some(
                "access depends on the client's address, but `real_ip_header` and `set_real_ip_from` are \
                 not supported: use the options enable-real-ip, forwarded-for-header and proxy-real-ip-cidr",
            ),
            Unapplied::RealIp => {
                // With these options, every client can choose its address.
                if (defaults.use_forwarded_headers || defaults.enable_real_ip) && defaults.trusted.is_none() {
                    let removals = ["x-real-ip", "x-forwarded-for"].map(|name| HeaderChange {
                        name: HeaderName::from_static(name),
                        action: HeaderAction::Remove,
                    });
                    Arc::make_mut(&mut self.settings).request_headers.extend(removals);
                }
                None
            }
            Unapplied::BackendName => self
                .settings
                .verify_backend
                .then_some("`proxy_ssl_name` is not supported: use the annotation proxy-ssl-name"),
            Unapplied::OnlyLatestTls => (!defaults.tls.only_latest)
                .then_some("`ssl_protocols` is not supported: set the option ssl-protocols to TLSv1.3"),
        }
    }

    fn checks_address(&self, guards: &Guards, defaults: &Defaults) -> bool {
        !self.access.is_empty()
            || self.auth_service.is_some()
            || self.settings.limits != Limits::default()
            || !defaults.restrictions.blocked.is_empty()
            || guards
                .server
                .iter()
                .chain(&guards.path)
                .any(|rules| has_address_condition(rules))
    }
}

fn has_address_condition(rules: &Rules) -> bool {
    let is_address = |value: &Template| {
        matches!(
            value.variable(),
            Some(Variable::RemoteAddr | Variable::ForwardedFor)
        )
    };
    let mut conditions = rules.replies.iter().filter_map(|rule| rule.condition.as_ref());

    conditions.any(|condition| {
        is_address(&condition.value) || matches!(&condition.test, Test::Equals(other) if is_address(other))
    }) || rules
        .locations
        .iter()
        .any(|location| has_address_condition(&location.rules))
}
