//! What the statuses of Gateways and routes say, and that requests agree with them.

use super::condition::ConditionType::{Accepted, Programmed, ResolvedRefs};
use super::condition::Expected;
use super::site::{HTTP, HTTP_KINDS, READY, REQUESTABLE, listener_status, site};
use crate::outcome::Outcome::{NoResponse, Status};
use crate::outcome::served_by;

const ALL: &str =
    "listeners: [{name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]";

fn https(reference: &str) -> String {
    format!(
        "listeners: [{{name: https, port: 443, protocol: HTTPS, tls: {{certificateRefs: [{reference}]}}}}]"
    )
}

#[test]
fn conditions_follow_the_generation() {
    site(|s| {
        for _ in 0..2 {
            s.apply("GatewayClass svcnet", "controllerName: svcnet.io/gateway");
            s.apply("Gateway g", HTTP);
            s.apply("HTTPRoute r", "rules: [{backendRefs: [{name: a, port: 80}]}]");
            s.assert_conditions("GatewayClass svcnet", &[Accepted.is_true()]);
            s.assert_conditions("Gateway g", &[Accepted.is_true(), Programmed.is_true()]);
            s.assert_conditions("Gateway g /listeners/0", READY);
            s.assert_conditions("HTTPRoute r", &[Accepted.is_true(), ResolvedRefs.is_true()]);
            assert_eq!(s.get("g:80", "/"), served_by("a"));
        }
    });
}

#[test]
fn the_class_lists_its_features_in_order() {
    site(|s| {
        let status = s.status("GatewayClass svcnet");
        let features = status["supportedFeatures"].as_array().unwrap().iter();
        let names: Vec<&str> = features
            .map(|feature| feature["name"].as_str().unwrap())
            .collect();

        // The API allows 64.
        assert!(names.len() <= 64, "{names:?}");
        assert!(names.is_sorted(), "{names:?}");

        for name in [
            "GRPCRouteNamedRouteRule",
            "GatewayHTTPListenerIsolation",
            "HTTPRoute303RedirectStatusCode",
            "HTTPRoute307RedirectStatusCode",
            "HTTPRoute308RedirectStatusCode",
            "HTTPRouteBackendProtocolH2C",
            "HTTPRouteBackendProtocolWebSocket",
            "HTTPRouteDestinationPortMatching",
            "HTTPRouteNamedRouteRule",
            "ListenerSet",
        ] {
            assert!(names.contains(&name), "{name}");
        }
    });
}

#[test]
fn listeners_count_their_routes_as_they_come_and_go() {
    site(|s| {
        s.apply("HTTPRoute one", "rules: [{backendRefs: [{name: a, port: 80}]}]");
        s.apply(
            "HTTPRoute two",
            "hostnames: [x.example],
             parentRefs: [{name: g, sectionName: http}],
             rules: [{backendRefs: [{name: none, port: 80}]}]",
        );
        assert_eq!(s.listeners("Gateway g"), [listener_status("http", HTTP_KINDS, 2)]);

        let secure = "{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: none}]}}";
        let listeners = format!(
            "{{name: http, port: 80, protocol: HTTP, hostname: w.test}},
             {{name: alt, port: 8080, protocol: HTTP}},
             {secure}"
        );
        s.apply("Gateway g", &format!("listeners: [{listeners}]"));

        assert_eq!(
            s.listeners("Gateway g"),
            [
                listener_status("http", HTTP_KINDS, 1),
                listener_status("alt", HTTP_KINDS, 1),
                listener_status("https", HTTP_KINDS, 1)
            ]
        );
        s.assert_conditions("Gateway g /listeners/1", READY);
        s.assert_conditions(
            "Gateway g /listeners/2",
            &[Programmed.is_false(), ResolvedRefs.is_false()],
        );
        s.assert_conditions(
            "HTTPRoute two",
            &[Accepted.is_false().because("NoMatchingListenerHostname")],
        );
        assert!(s.send("g:8080", "/").body.contains("\nx-forwarded-port: 8080\n"));

        s.apply("Gateway g", &https("{name: s}"));
        assert_eq!(
            s.listeners("Gateway g"),
            [listener_status("https", HTTP_KINDS, 1)]
        );
        assert_eq!(s.get("g:8080", "/"), NoResponse);
        assert_eq!(s.https("g:443", "w.test", &[]), served_by("a"));
    });
}

#[test]
fn unknown_protocols_kinds_and_parameters_are_reported() {
    site(|s| {
        let odd = "{name: odd, port: 81, protocol: example.com/own}";
        s.apply("Gateway g", &format!("listeners: [{odd}]"));
        s.assert_conditions("Gateway g", &[Accepted.is_false().because("ListenersNotValid")]);
        s.assert_conditions(
            "Gateway g /listeners/0",
            &[Accepted.is_false().because("UnsupportedProtocol")],
        );

        s.apply(
            "Gateway g",
            &format!("listeners: [{odd}, {{name: http, port: 80, protocol: HTTP}}]"),
        );
        s.assert_conditions("Gateway g", &[Accepted.is_true().because("ListenersNotValid")]);
        assert_eq!(
            s.listeners("Gateway g"),
            [
                listener_status("odd", &[], 0),
                listener_status("http", HTTP_KINDS, 0)
            ]
        );

        for (kinds, supported) in [
            ("{kind: OddRoute}", listener_status("http", &[], 0)),
            (
                "{kind: OddRoute}, {kind: HTTPRoute}",
                listener_status("http", &["HTTPRoute"], 0),
            ),
        ] {
            s.apply(
                "Gateway g",
                &format!(
                    "listeners: [{{
                        name: http,
                        port: 80,
                        protocol: HTTP,
                        allowedRoutes: {{kinds: [{kinds}]}}
                    }}]"
                ),
            );
            s.assert_conditions(
                "Gateway g /listeners/0",
                &[ResolvedRefs.is_false().because("InvalidRouteKinds")],
            );
            assert_eq!(s.listeners("Gateway g"), [supported]);
        }

        s.apply(
            "Gateway g",
            &format!("{HTTP}, infrastructure: {{parametersRef: {{group: a.test, kind: P, name: p}}}}"),
        );
        s.assert_conditions("Gateway g", &[Accepted.is_false().because("InvalidParameters")]);
    });
}

#[test]
fn invalid_certificates_are_reported() {
    site(|s| {
        s.w.cluster.secret("junk", &[("tls.crt", "x"), ("tls.key", "y")]);
        for reference in [
            "{name: none}",
            "{name: junk}",
            "{name: s, kind: Vault}",
            "{name: s, group: a.test}",
        ] {
            s.apply("Gateway g", &https(reference));
            s.assert_conditions(
                "Gateway g /listeners/0",
                &[
                    Programmed.is_false(),
                    ResolvedRefs.is_false().because("InvalidCertificateRef"),
                ],
            );
            s.assert_conditions(
                "Gateway g",
                &[ResolvedRefs.is_false().because("ListenersNotResolved")],
            );
        }
    });
}

#[test]
fn certificates_of_other_namespaces_need_a_grant() {
    site(|s| {
        s.apply("Gateway team/t", &https("{name: s, namespace: default}"));
        let denied: &[Expected] = &[
            Programmed.is_false(),
            ResolvedRefs.is_false().because("RefNotPermitted"),
        ];
        s.assert_conditions("Gateway team/t /listeners/0", denied);

        for (from, to, is_granted) in [
            ("HTTPRoute", "kind: Secret", false),
            ("Gateway", "kind: Service", false),
            ("Gateway", "kind: Secret, name: other", false),
            ("Gateway", "kind: Secret, name: s", true),
            ("Gateway", "kind: Secret", true),
        ] {
            s.grant(from, to);

            let expected = if is_granted { READY } else { denied };
            s.assert_conditions("Gateway team/t /listeners/0", expected);
            assert_eq!(s.w.cluster.view.secrets_needed().count(), usize::from(is_granted));
        }
    });
}

#[test]
fn a_gateway_gets_the_address_that_it_asks_for() {
    site(|s| {
        for (addresses, expected) in [
            (
                "{type: example.com/own, value: x}".to_string(),
                vec![Accepted.is_false().because("UnsupportedAddress")],
            ),
            (
                format!("{{value: 192.0.2.9}}, {{value: {REQUESTABLE}}}"),
                vec![
                    Accepted.is_true().because("Accepted"),
                    Programmed.is_false().because("AddressNotUsable"),
                ],
            ),
            (
                "{type: IPAddress}".to_string(),
                vec![Accepted.is_true(), Programmed.is_true()],
            ),
            (
                format!("{{value: {REQUESTABLE}}}"),
                vec![Accepted.is_true(), Programmed.is_true()],
            ),
        ] {
            s.apply("Gateway g", &format!("{HTTP}, addresses: [{addresses}]"));
            s.assert_conditions("Gateway g", &expected);
        }

        assert_eq!(
            s.status("Gateway g")["addresses"],
            serde_json::json!([{"type": "IPAddress", "value": REQUESTABLE}])
        );
    });
}

#[test]
fn parents_are_chosen_by_namespace_section_and_port() {
    site(|s| {
        s.apply(
            "HTTPRoute team/far",
            "rules: [{backendRefs: [{name: a, namespace: default, port: 80}]}]",
        );
        s.assert_conditions(
            "HTTPRoute team/far",
            &[Accepted.is_false().because("NotAllowedByListeners")],
        );
        assert_eq!(s.listeners("Gateway g"), [listener_status("http", HTTP_KINDS, 0)]);

        s.grant("HTTPRoute", "kind: Service");
        s.label("team", "web");
        let selected = "allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {web: 'yes'}}}}";
        s.apply(
            "Gateway g",
            &format!("listeners: [{{name: http, port: 80, protocol: HTTP, {selected}}}]"),
        );

        assert_eq!(s.get("g:80", "/"), served_by("a"));

        s.apply(
            "Gateway g",
            "listeners: [{name: one, port: 80, protocol: HTTP}, {name: two, port: 8080, protocol: HTTP}]",
        );

        let no_parent = Accepted.is_false().because("NoMatchingParent");
        for (parent, condition, at_80, at_8080) in [
            ("port: 8080", Accepted.is_true(), Status(404), served_by("b")),
            (
                "sectionName: one, port: 80",
                Accepted.is_true(),
                served_by("b"),
                Status(404),
            ),
            ("sectionName: none", no_parent, Status(404), Status(404)),
            ("port: 81", no_parent, Status(404), Status(404)),
            (
                "sectionName: one, port: 8080",
                no_parent,
                Status(404),
                Status(404),
            ),
        ] {
            s.apply(
                "HTTPRoute r",
                &format!(
                    "parentRefs: [{{name: g, {parent}}}], rules: [{{backendRefs: [{{name: b, port: 80}}]}}]"
                ),
            );

            s.assert_conditions("HTTPRoute r", &[condition]);
            assert_eq!(s.get("g:80", "/"), at_80, "{parent}");
            assert_eq!(s.get("g:8080", "/"), at_8080, "{parent}");
        }
    });
}

#[test]
fn invalid_backends_fail_their_own_rule_alone() {
    site(|s| {
        for (rule, resolved) in [
            (
                "backendRefs: [{name: none, port: 80}]",
                ResolvedRefs.is_false().because("BackendNotFound"),
            ),
            (
                "backendRefs: [{group: a.test, kind: Bucket, name: b}]",
                ResolvedRefs.is_false().because("InvalidKind"),
            ),
            (
                "backendRefs: [{name: b, namespace: team, port: 80}]",
                ResolvedRefs.is_false().because("RefNotPermitted"),
            ),
            ("backendRefs: []", ResolvedRefs.is_true()),
            ("name: omitted", ResolvedRefs.is_true()),
        ] {
            s.apply(
                "HTTPRoute r",
                &format!(
                    "rules: [
                        {{{rule}}},
                        {{matches: [{{path: {{value: /ok}}}}], backendRefs: [{{name: a, port: 80}}]}}
                    ]"
                ),
            );
            s.assert_conditions("HTTPRoute r", &[Accepted.is_true(), resolved]);
            assert_eq!(s.get("g:80", "/"), Status(500), "{rule}");
            assert_eq!(s.get("g:80", "/ok"), served_by("a"), "{rule}");
        }
    });
}

#[test]
fn a_grant_opens_the_services_that_it_names_until_it_is_deleted() {
    site(|s| {
        s.apply("Gateway g", ALL);
        s.apply(
            "HTTPRoute team/r",
            "rules: [
                {backendRefs: [{name: a, namespace: default, port: 80}]},
                {matches: [{path: {value: /b}}], backendRefs: [{name: b, namespace: default, port: 80}]}
            ]",
        );

        let not_permitted = ResolvedRefs.is_false().because("RefNotPermitted");
        for (from, to, at_root, at_b, resolved) in [
            (
                "GRPCRoute",
                "kind: Service",
                Status(500),
                Status(500),
                not_permitted,
            ),
            (
                "HTTPRoute",
                "kind: Secret",
                Status(500),
                Status(500),
                not_permitted,
            ),
            (
                "HTTPRoute",
                "kind: Service, name: a",
                served_by("a"),
                Status(500),
                not_permitted,
            ),
            (
                "HTTPRoute",
                "kind: Service",
                served_by("a"),
                served_by("b"),
                ResolvedRefs.is_true(),
            ),
        ] {
            s.grant(from, to);

            s.assert_conditions("HTTPRoute team/r", &[Accepted.is_true(), resolved]);
            assert_eq!(s.get("g:80", "/"), at_root);
            assert_eq!(s.get("g:80", "/b"), at_b);
        }

        s.revoke();
        assert_eq!(s.get("g:80", "/"), Status(500));
        assert_eq!(s.get("g:80", "/b"), Status(500));
    });
}

#[test]
fn listeners_take_the_kinds_of_their_protocol() {
    site(|s| {
        let routes = ["HTTPRoute", "TLSRoute", "TCPRoute", "UDPRoute"];
        for kind in routes {
            let hostnames = if kind == "TLSRoute" {
                "hostnames: [w.test],"
            } else {
                ""
            };
            s.apply(
                &format!("{kind} r"),
                &format!("{hostnames} rules: [{{backendRefs: [{{name: a, port: 80}}]}}]"),
            );
        }

        for (listener, kind, status) in [
            (
                "protocol: HTTPS, tls: {certificateRefs: [{name: s}]}",
                "HTTPRoute",
                listener_status("l", HTTP_KINDS, 1),
            ),
            ("protocol: HTTP", "HTTPRoute", listener_status("l", HTTP_KINDS, 1)),
            (
                "protocol: TLS, tls: {mode: Passthrough}",
                "TLSRoute",
                listener_status("l", &["TLSRoute"], 1),
            ),
            (
                "protocol: TLS, tls: {mode: Terminate, certificateRefs: [{name: s}]}",
                "TLSRoute",
                listener_status("l", &["TLSRoute"], 1),
            ),
            (
                "protocol: TCP",
                "TCPRoute",
                listener_status("l", &["TCPRoute"], 1),
            ),
            (
                "protocol: UDP",
                "UDPRoute",
                listener_status("l", &["UDPRoute"], 1),
            ),
        ] {
            s.apply(
                "Gateway g",
                &format!("listeners: [{{name: l, port: 443, {listener}}}]"),
            );
            s.assert_conditions("Gateway g /listeners/0", READY);
            assert_eq!(s.listeners("Gateway g"), [status]);

            for other in routes {
                let expected = if other == kind {
                    Accepted.is_true()
                } else {
                    Accepted.is_false().because("NotAllowedByListeners")
                };
                s.assert_conditions(&format!("{other} r"), &[expected]);
            }
        }

        let kinds = "allowedRoutes: {kinds: [{kind: TCPRoute}, {kind: TLSRoute}]}";
        s.apply(
            "Gateway g",
            &format!(
                "listeners: [{{name: l, port: 443, protocol: TLS, tls: {{mode: Passthrough}}, {kinds}}}]"
            ),
        );
        s.assert_conditions(
            "Gateway g /listeners/0",
            &[ResolvedRefs.is_false().because("InvalidRouteKinds")],
        );
        assert_eq!(s.listeners("Gateway g"), [listener_status("l", &["TLSRoute"], 1)]);
    });
}
