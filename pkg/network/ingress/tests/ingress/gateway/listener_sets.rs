//! ListenerSets: which ones a Gateway takes, their conflicts, and their routes.

use super::condition::ConditionType::{Accepted, Conflicted, Programmed, ResolvedRefs};
use super::site::{HTTP_KINDS, READY, Site, listener_status, site};
use crate::outcome::Outcome::{NoResponse, Status};
use crate::outcome::served_by;

fn gateway(s: &mut Site<'_>, allowed: &str) {
    s.apply("Gateway g", &format!("listeners: [{}], {allowed}", listener("g")));
}

/// For the host `NAME.test`.
fn listener(name: &str) -> String {
    format!("{{name: {name}, hostname: {name}.test, port: 80, protocol: HTTP}}")
}

const ALL: &str = "allowedListeners: {namespaces: {from: All}}";

#[test]
fn a_gateway_takes_the_sets_of_the_namespaces_that_it_allows() {
    site(|s| {
        s.label("team", "web");
        s.grant("HTTPRoute", "kind: Service");
        for (namespace, name) in [("default", "near"), ("team", "far")] {
            s.apply(
                &format!("ListenerSet {namespace}/{name}"),
                &format!("listeners: [{}]", listener(name)),
            );
            s.apply(
                &format!("HTTPRoute {namespace}/{name}"),
                &format!(
                    "parentRefs: [{{kind: ListenerSet, name: {name}}}],
                     rules: [{{backendRefs: [{{name: a, namespace: default, port: 80}}]}}]"
                ),
            );
        }

        for (allowed, attached) in [
            ("", vec![]),
            ("allowedListeners: {namespaces: {from: None}}", vec![]),
            ("allowedListeners: {namespaces: {from: Same}}", vec!["near"]),
            (
                "allowedListeners: {namespaces: {from: Selector, selector: {matchLabels: {web: 'yes'}}}}",
                vec!["far"],
            ),
            (ALL, vec!["near", "far"]),
        ] {
            gateway(s, allowed);
            s.assert_conditions("Gateway g", &[Accepted.is_true().because("Accepted")]);

            let count = s.status("Gateway g")["attachedListenerSets"]
                .as_u64()
                .unwrap_or_default();
            assert_eq!(count, attached.len() as u64, "{allowed}");

            for (namespace, name) in [("default", "near"), ("team", "far")] {
                let set = format!("ListenerSet {namespace}/{name}");
                let outcome = s.get("g:80", &format!("{name}.test/"));
                if attached.contains(&name) {
                    s.assert_conditions(
                        &set,
                        &[
                            Accepted.is_true().because("Accepted"),
                            Programmed.is_true().because("Programmed"),
                        ],
                    );
                    assert_eq!(outcome, served_by("a"), "{name}: {allowed}");
                } else {
                    s.assert_conditions(
                        &set,
                        &[
                            Accepted.is_false().because("NotAllowed"),
                            Programmed.is_false().because("NotAllowed"),
                        ],
                    );
                    assert_eq!(outcome, Status(404), "{name}: {allowed}");
                }
            }
        }
    });
}

#[test]
fn routes_attach_to_the_parents_that_they_name_alone() {
    site(|s| {
        gateway(s, ALL);
        s.apply(
            "ListenerSet set",
            &format!(
                "listeners: [{}, {}, {{name: alt, port: 8080, protocol: HTTP}}]",
                listener("x"),
                listener("z")
            ),
        );

        for (name, parents, served_hosts) in [
            ("gateway", "{name: g}", vec!["g.test"]),
            ("set", "{kind: ListenerSet, name: set}", vec!["x.test", "z.test"]),
            (
                "section",
                "{kind: ListenerSet, name: set, sectionName: z}",
                vec!["z.test"],
            ),
            (
                "both",
                "{name: g}, {kind: ListenerSet, name: set}",
                vec!["g.test", "x.test", "z.test"],
            ),
            (
                "half",
                "{name: g, sectionName: x}, {kind: ListenerSet, name: set, sectionName: x}",
                vec!["x.test"],
            ),
        ] {
            let route = format!("HTTPRoute {name}");
            s.apply(
                &route,
                &format!(
                    "parentRefs: [{parents}],
                     rules: [{{
                         matches: [{{path: {{value: /{name}}}}}],
                         backendRefs: [{{name: a, port: 80}}]
                     }}]"
                ),
            );

            for host in ["g.test", "x.test", "z.test"] {
                let expected = if served_hosts.contains(&host) {
                    served_by("a")
                } else {
                    Status(404)
                };
                assert_eq!(
                    s.get("g:80", &format!("{host}/{name}")),
                    expected,
                    "{name}: {host}"
                );
            }
            assert_eq!(
                s.status(&route)["parents"].as_array().unwrap().len(),
                parents.matches('{').count()
            );
        }

        s.assert_conditions(
            "HTTPRoute half /parents/0",
            &[Accepted.is_false().because("NoMatchingParent")],
        );
        s.assert_conditions("HTTPRoute half /parents/1", &[Accepted.is_true()]);
        assert_eq!(
            s.status("HTTPRoute set")["parents"][0]["parentRef"]["kind"],
            "ListenerSet"
        );
        assert_eq!(s.listeners("Gateway g"), [listener_status("g", HTTP_KINDS, 2)]);
        assert_eq!(
            s.listeners("ListenerSet set"),
            [
                listener_status("x", HTTP_KINDS, 3),
                listener_status("z", HTTP_KINDS, 3),
                listener_status("alt", HTTP_KINDS, 2)
            ]
        );
        assert_eq!(
            s.get("g:8080", "/set"),
            served_by("a"),
            "the Gateway's Service has the ports of its sets"
        );
    });
}

#[test]
fn listeners_of_a_set_allow_routes_by_its_own_namespace() {
    site(|s| {
        gateway(s, ALL);
        s.grant("HTTPRoute", "kind: Service");
        s.label("default", "web");

        for (namespace, name) in [("default", "near"), ("team", "far")] {
            let rules = format!(
                "rules: [{{
                    matches: [{{path: {{value: /{name}}}}}],
                    backendRefs: [{{name: a, namespace: default, port: 80}}]
                }}]"
            );
            s.apply(
                &format!("HTTPRoute {namespace}/{name}"),
                &format!("parentRefs: [{{kind: ListenerSet, namespace: team, name: set}}], {rules}"),
            );
        }

        for (allowed, near, far) in [
            ("namespaces: {from: Same}", Status(404), served_by("a")),
            ("namespaces: {from: All}", served_by("a"), served_by("a")),
            (
                "namespaces: {from: Selector, selector: {matchLabels: {web: 'yes'}}}",
                served_by("a"),
                Status(404),
            ),
            (
                "namespaces: {from: All}, kinds: [{kind: TLSRoute}]",
                Status(404),
                Status(404),
            ),
        ] {
            s.apply(
                "ListenerSet team/set",
                &format!(
                    "listeners: [{{
                        name: l,
                        hostname: w.test,
                        port: 80,
                        protocol: HTTP,
                        allowedRoutes: {{{allowed}}}
                    }}]"
                ),
            );
            assert_eq!(s.get("g:80", "/near"), near, "{allowed}");
            assert_eq!(s.get("g:80", "/far"), far, "{allowed}");
        }

        s.assert_conditions(
            "HTTPRoute default/near",
            &[Accepted.is_false().because("NotAllowedByListeners")],
        );
        s.assert_conditions(
            "ListenerSet team/set /listeners/0",
            &[ResolvedRefs.is_false().because("InvalidRouteKinds")],
        );
    });
}

fn tcp_listener(name: &str) -> String {
    format!("{{name: {name}, port: 80, protocol: TCP}}")
}

#[test]
fn the_gateway_and_then_the_oldest_set_win_a_conflict() {
    for (conflicting, reason) in [
        (listener as fn(&str) -> String, "HostnameConflict"),
        (tcp_listener, "ProtocolConflict"),
    ] {
        site(|s| {
            gateway(s, ALL);
            s.apply(
                "ListenerSet older",
                &format!("listeners: [{}, {}]", conflicting("g"), listener("x")),
            );
            s.apply("ListenerSet newer", &format!("listeners: [{}]", conflicting("x")));

            let conflicted = [
                Accepted.is_false().because(reason),
                Programmed.is_false().because(reason),
                Conflicted.is_true().because(reason),
            ];
            s.assert_conditions("Gateway g", &[Accepted.is_true().because("Accepted")]);
            s.assert_conditions("Gateway g /listeners/0", READY);

            s.assert_conditions("ListenerSet older", &[Accepted.is_true(), Programmed.is_true()]);
            s.assert_conditions("ListenerSet older /listeners/0", &conflicted);
            s.assert_conditions("ListenerSet older /listeners/1", READY);
            s.assert_conditions(
                "ListenerSet newer",
                &[
                    Accepted.is_false().because("ListenersNotValid"),
                    Programmed.is_false().because("ListenersNotValid"),
                ],
            );
            s.assert_conditions("ListenerSet newer /listeners/0", &conflicted);
            assert_eq!(s.status("Gateway g")["attachedListenerSets"], 1);

            s.apply(
                "HTTPRoute r",
                "parentRefs: [{kind: ListenerSet, name: older}],
                 rules: [{backendRefs: [{name: a, port: 80}]}]",
            );
            assert_eq!(s.get("g:80", "g.test/"), Status(404));
            assert_eq!(s.get("g:80", "x.test/"), served_by("a"));
        });
    }
}

#[test]
fn a_set_needs_its_own_grant_for_a_certificate() {
    site(|s| {
        gateway(s, ALL);
        let tls = "tls: {certificateRefs: [{name: s, namespace: default}]}";
        s.apply(
            "ListenerSet team/set",
            &format!("listeners: [{{name: l, port: 443, protocol: HTTPS, {tls}}}]"),
        );
        s.grant("Gateway", "kind: Secret");

        s.assert_conditions(
            "ListenerSet team/set",
            &[
                Accepted.is_false().because("ListenersNotValid"),
                Programmed.is_false().because("ListenersNotValid"),
            ],
        );
        s.assert_conditions(
            "ListenerSet team/set /listeners/0",
            &[ResolvedRefs.is_false().because("RefNotPermitted")],
        );
        assert_eq!(s.https("g:443", "w.test", &[]), NoResponse);
        assert_eq!(s.w.cluster.view.secrets_needed().count(), 0);

        s.grant("ListenerSet", "kind: Secret");
        s.assert_conditions("ListenerSet team/set /listeners/0", READY);
        assert_eq!(s.https("g:443", "w.test", &[]), Status(404));
        assert_eq!(s.w.cluster.view.secrets_needed().count(), 1);
    });
}
