//! ListenerSets: which ones a Gateway takes, their conflicts, and their routes.

use super::site::{READY, Site, site};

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
                &format!("parentRefs: [{{kind: ListenerSet, name: {name}}}], rules: [{{->a}}]"),
            );
        }

        for (allowed, served) in [
            ("", [false, false]),
            ("allowedListeners: {namespaces: {from: None}}", [false, false]),
            ("allowedListeners: {namespaces: {from: Same}}", [true, false]),
            (
                "allowedListeners: {namespaces: {from: Selector, selector: {matchLabels: {web: 'yes'}}}}",
                [false, true],
            ),
            (ALL, [true, true]),
        ] {
            gateway(s, allowed);
            s.assert_conditions("Gateway g", "Accepted=True:Accepted");
            let count = s.status("Gateway g")["attachedListenerSets"]
                .as_u64()
                .unwrap_or_default();
            assert_eq!(count, served.map(u64::from).iter().sum::<u64>(), "{allowed}");
            for ((namespace, name), is_served) in
                [("default", "near"), ("team", "far")].into_iter().zip(served)
            {
                let (conditions, outcome) = match is_served {
                    true => ("Accepted=True:Accepted Programmed=True:Programmed", "a"),
                    false => ("Accepted=False:NotAllowed Programmed=False:NotAllowed", "404"),
                };
                s.assert_conditions(&format!("ListenerSet {namespace}/{name}"), conditions);
                assert_eq!(
                    s.get("g:80", &format!("{name}.test/")),
                    outcome,
                    "{name}: {allowed}"
                );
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
        for (name, parents, served) in [
            ("gateway", "{name: g}", "a 404 404"),
            ("set", "{kind: ListenerSet, name: set}", "404 a a"),
            (
                "section",
                "{kind: ListenerSet, name: set, sectionName: z}",
                "404 404 a",
            ),
            ("both", "{name: g}, {kind: ListenerSet, name: set}", "a a a"),
            (
                "half",
                "{name: g, sectionName: x}, {kind: ListenerSet, name: set, sectionName: x}",
                "404 a 404",
            ),
        ] {
            let route = format!("HTTPRoute {name}");
            s.apply(
                &route,
                &format!(
                    "parentRefs: [{parents}], rules: [{{matches: [{{path: {{value: /{name}}}}}], ->a}}]"
                ),
            );
            assert_eq!(
                s.get("g:80", &format!("g.test/{name}; x.test/{name}; z.test/{name}")),
                served,
                "{name}"
            );
            assert_eq!(
                s.status(&route)["parents"].as_array().unwrap().len(),
                parents.matches('{').count()
            );
        }

        s.assert_conditions("HTTPRoute half /parents/0", "Accepted=False:NoMatchingParent");
        s.assert_conditions("HTTPRoute half /parents/1", "Accepted=True");
        assert_eq!(
            s.status("HTTPRoute set")["parents"][0]["parentRef"]["kind"],
            "ListenerSet"
        );
        assert_eq!(s.listeners("Gateway g"), "g:HTTP+GRPC:2");
        assert_eq!(
            s.listeners("ListenerSet set"),
            "x:HTTP+GRPC:3 z:HTTP+GRPC:3 alt:HTTP+GRPC:2"
        );
        assert_eq!(
            s.get("g:8080", "/set"),
            "a",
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
            let rules = format!("rules: [{{matches: [{{path: {{value: /{name}}}}}], ->a}}]");
            s.apply(
                &format!("HTTPRoute {namespace}/{name}"),
                &format!("parentRefs: [{{kind: ListenerSet, namespace: team, name: set}}], {rules}"),
            );
        }

        for (allowed, served) in [
            ("namespaces: {from: Same}", "404 a"),
            ("namespaces: {from: All}", "a a"),
            (
                "namespaces: {from: Selector, selector: {matchLabels: {web: 'yes'}}}",
                "a 404",
            ),
            ("namespaces: {from: All}, kinds: [{kind: TLSRoute}]", "404 404"),
        ] {
            s.apply("ListenerSet team/set", &format!("listeners: [{{name: l, hostname: w.test, port: 80, protocol: HTTP, allowedRoutes: {{{allowed}}}}}]"));
            assert_eq!(s.get("g:80", "/near; /far"), served, "{allowed}");
        }

        s.assert_conditions("HTTPRoute default/near", "Accepted=False:NotAllowedByListeners");
        s.assert_conditions(
            "ListenerSet team/set /listeners/0",
            "ResolvedRefs=False:InvalidRouteKinds",
        );
    });
}

#[test]
fn the_gateway_and_then_the_oldest_set_win_a_conflict() {
    for (conflicting, reason) in [
        (listener as fn(&str) -> String, "HostnameConflict"),
        (
            |name| format!("{{name: {name}, port: 80, protocol: TCP}}"),
            "ProtocolConflict",
        ),
    ] {
        site(|s| {
            gateway(s, ALL);
            s.apply(
                "ListenerSet older",
                &format!("listeners: [{}, {}]", conflicting("g"), listener("x")),
            );
            s.apply("ListenerSet newer", &format!("listeners: [{}]", conflicting("x")));

            let conflicted =
                format!("Accepted=False:{reason} Programmed=False:{reason} Conflicted=True:{reason}");
            s.assert_conditions("Gateway g", "Accepted=True:Accepted");
            s.assert_conditions("Gateway g /listeners/0", READY);

            s.assert_conditions("ListenerSet older", "Accepted=True Programmed=True");
            s.assert_conditions("ListenerSet older /listeners/0", &conflicted);
            s.assert_conditions("ListenerSet older /listeners/1", READY);
            s.assert_conditions(
                "ListenerSet newer",
                "Accepted=False:ListenersNotValid Programmed=False:ListenersNotValid",
            );
            s.assert_conditions("ListenerSet newer /listeners/0", &conflicted);
            assert_eq!(s.status("Gateway g")["attachedListenerSets"], 1);

            s.apply(
                "HTTPRoute r",
                "parentRefs: [{kind: ListenerSet, name: older}], rules: [{->a}]",
            );
            assert_eq!(s.get("g:80", "g.test/; x.test/"), "404 a");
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
            "Accepted=False:ListenersNotValid Programmed=False:ListenersNotValid",
        );
        s.assert_conditions(
            "ListenerSet team/set /listeners/0",
            "ResolvedRefs=False:RefNotPermitted",
        );
        assert_eq!(
            (
                s.https("g:443", "w.test", &[]).as_str(),
                s.w.cluster.view.secrets_needed().count()
            ),
            ("refused", 0)
        );

        s.grant("ListenerSet", "kind: Secret");
        s.assert_conditions("ListenerSet team/set /listeners/0", READY);
        assert_eq!(
            (
                s.https("g:443", "w.test", &[]).as_str(),
                s.w.cluster.view.secrets_needed().count()
            ),
            ("404", 1)
        );
    });
}
