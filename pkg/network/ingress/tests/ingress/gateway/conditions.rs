//! What the statuses of Gateways and routes say, and that requests agree with them.

use super::site::{HTTP, READY, REQUESTABLE, site};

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
            s.apply("HTTPRoute r", "rules: [{->a}]");
            s.assert_conditions("GatewayClass svcnet", "Accepted=True");
            s.assert_conditions("Gateway g", "Accepted=True Programmed=True");
            s.assert_conditions("Gateway g /listeners/0", READY);
            s.assert_conditions("HTTPRoute r", "Accepted=True ResolvedRefs=True");
            assert_eq!(s.get("g:80", "/"), "a");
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
        assert!(names.is_sorted() && names.len() <= 64, "{names:?}");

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
        s.apply("HTTPRoute one", "rules: [{->a}]");
        s.apply(
            "HTTPRoute two",
            "hostnames: [x.example], parentRefs: [{name: g, sectionName: http}], rules: [{->none}]",
        );
        assert_eq!(s.listeners("Gateway g"), "http:HTTP+GRPC:2");

        let secure = "{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: none}]}}";
        let listeners = format!(
            "{{name: http, port: 80, protocol: HTTP, hostname: w.test}}, {{name: alt, port: 8080, protocol: HTTP}}, {secure}"
        );
        s.apply("Gateway g", &format!("listeners: [{listeners}]"));
        assert_eq!(
            s.listeners("Gateway g"),
            "http:HTTP+GRPC:1 alt:HTTP+GRPC:1 https:HTTP+GRPC:1"
        );
        s.assert_conditions("Gateway g /listeners/1", READY);
        s.assert_conditions("Gateway g /listeners/2", "Programmed=False ResolvedRefs=False");
        s.assert_conditions("HTTPRoute two", "Accepted=False:NoMatchingListenerHostname");
        assert!(s.send("g:8080", "/").body.contains("\nx-forwarded-port: 8080\n"));

        s.apply("Gateway g", &https("{name: s}"));
        assert_eq!(s.listeners("Gateway g"), "https:HTTP+GRPC:1");
        assert_eq!(
            [s.get("g:8080", "/"), s.https("g:443", "w.test", &[])],
            ["0", "a"]
        );
    });
}

#[test]
fn unknown_protocols_kinds_and_parameters_are_reported() {
    site(|s| {
        let odd = "{name: odd, port: 81, protocol: example.com/own}";
        s.apply("Gateway g", &format!("listeners: [{odd}]"));
        s.assert_conditions("Gateway g", "Accepted=False:ListenersNotValid");
        s.assert_conditions("Gateway g /listeners/0", "Accepted=False:UnsupportedProtocol");

        s.apply(
            "Gateway g",
            &format!("listeners: [{odd}, {{name: http, port: 80, protocol: HTTP}}]"),
        );
        s.assert_conditions("Gateway g", "Accepted=True:ListenersNotValid");
        assert_eq!(s.listeners("Gateway g"), "odd::0 http:HTTP+GRPC:0");

        for (kinds, supported) in [
            ("{kind: OddRoute}", "http::0"),
            ("{kind: OddRoute}, {kind: HTTPRoute}", "http:HTTP:0"),
        ] {
            s.apply("Gateway g", &format!("listeners: [{{name: http, port: 80, protocol: HTTP, allowedRoutes: {{kinds: [{kinds}]}}}}]"));
            s.assert_conditions("Gateway g /listeners/0", "ResolvedRefs=False:InvalidRouteKinds");
            assert_eq!(s.listeners("Gateway g"), supported);
        }

        s.apply(
            "Gateway g",
            &format!("{HTTP}, infrastructure: {{parametersRef: {{group: a.test, kind: P, name: p}}}}"),
        );
        s.assert_conditions("Gateway g", "Accepted=False:InvalidParameters");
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
                "Programmed=False ResolvedRefs=False:InvalidCertificateRef",
            );
            s.assert_conditions("Gateway g", "ResolvedRefs=False:ListenersNotResolved");
        }
    });
}

#[test]
fn certificates_of_other_namespaces_need_a_grant() {
    site(|s| {
        s.apply("Gateway team/t", &https("{name: s, namespace: default}"));
        let denied = "Programmed=False ResolvedRefs=False:RefNotPermitted";
        s.assert_conditions("Gateway team/t /listeners/0", denied);

        for (from, to, expected) in [
            ("HTTPRoute", "kind: Secret", denied),
            ("Gateway", "kind: Service", denied),
            ("Gateway", "kind: Secret, name: other", denied),
            ("Gateway", "kind: Secret, name: s", READY),
            ("Gateway", "kind: Secret", READY),
        ] {
            s.grant(from, to);
            s.assert_conditions("Gateway team/t /listeners/0", expected);
            assert_eq!(
                s.w.cluster.view.secrets_needed().count(),
                usize::from(expected == READY)
            );
        }
    });
}

#[test]
fn a_gateway_gets_the_address_that_it_asks_for() {
    site(|s| {
        for (addresses, expected) in [
            (
                "{type: example.com/own, value: x}".to_string(),
                "Accepted=False:UnsupportedAddress",
            ),
            (
                format!("{{value: 192.0.2.9}}, {{value: {REQUESTABLE}}}"),
                "Accepted=True:Accepted Programmed=False:AddressNotUsable",
            ),
            ("{type: IPAddress}".to_string(), "Accepted=True Programmed=True"),
            (
                format!("{{value: {REQUESTABLE}}}"),
                "Accepted=True Programmed=True",
            ),
        ] {
            s.apply("Gateway g", &format!("{HTTP}, addresses: [{addresses}]"));
            s.assert_conditions("Gateway g", expected);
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
        s.apply("HTTPRoute team/far", "rules: [{->a}]");
        s.assert_conditions("HTTPRoute team/far", "Accepted=False:NotAllowedByListeners");
        assert_eq!(s.listeners("Gateway g"), "http:HTTP+GRPC:0");

        s.grant("HTTPRoute", "kind: Service");
        s.label("team", "web");
        let selected = "allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {web: 'yes'}}}}";
        s.apply(
            "Gateway g",
            &format!("listeners: [{{name: http, port: 80, protocol: HTTP, {selected}}}]"),
        );
        assert_eq!(s.get("g:80", "/"), "a");

        s.apply(
            "Gateway g",
            "listeners: [{name: one, port: 80, protocol: HTTP}, {name: two, port: 8080, protocol: HTTP}]",
        );
        for (parent, condition, served) in [
            ("port: 8080", "Accepted=True", ["404", "b"]),
            ("sectionName: one, port: 80", "Accepted=True", ["b", "404"]),
            (
                "sectionName: none",
                "Accepted=False:NoMatchingParent",
                ["404", "404"],
            ),
            ("port: 81", "Accepted=False:NoMatchingParent", ["404", "404"]),
            (
                "sectionName: one, port: 8080",
                "Accepted=False:NoMatchingParent",
                ["404", "404"],
            ),
        ] {
            s.apply(
                "HTTPRoute r",
                &format!("parentRefs: [{{name: g, {parent}}}], rules: [{{->b}}]"),
            );
            s.assert_conditions("HTTPRoute r", condition);
            assert_eq!([s.get("g:80", "/"), s.get("g:8080", "/")], served, "{parent}");
        }
    });
}

#[test]
fn invalid_backends_fail_their_own_rule_alone() {
    site(|s| {
        for (rule, resolved) in [
            ("->none", "ResolvedRefs=False:BackendNotFound"),
            (
                "backendRefs: [{group: a.test, kind: Bucket, name: b}]",
                "ResolvedRefs=False:InvalidKind",
            ),
            (
                "backendRefs: [{name: b, namespace: team, port: 80}]",
                "ResolvedRefs=False:RefNotPermitted",
            ),
            ("backendRefs: []", "ResolvedRefs=True"),
            ("name: omitted", "ResolvedRefs=True"),
        ] {
            s.apply(
                "HTTPRoute r",
                &format!("rules: [{{{rule}}}, {{matches: [{{path: {{value: /ok}}}}], ->a}}]"),
            );
            s.assert_conditions("HTTPRoute r", &format!("Accepted=True {resolved}"));
            assert_eq!(s.get("g:80", "/; /ok"), "500 a", "{rule}");
        }
    });
}

#[test]
fn a_grant_opens_the_services_that_it_names_until_it_is_deleted() {
    site(|s| {
        s.apply("Gateway g", ALL);
        s.apply(
            "HTTPRoute team/r",
            "rules: [{->a}, {matches: [{path: {value: /b}}], ->b}]",
        );
        for (from, to, served, resolved) in [
            ("GRPCRoute", "kind: Service", "500 500", "False:RefNotPermitted"),
            ("HTTPRoute", "kind: Secret", "500 500", "False:RefNotPermitted"),
            (
                "HTTPRoute",
                "kind: Service, name: a",
                "a 500",
                "False:RefNotPermitted",
            ),
            ("HTTPRoute", "kind: Service", "a b", "True"),
        ] {
            s.grant(from, to);
            s.assert_conditions(
                "HTTPRoute team/r",
                &format!("Accepted=True ResolvedRefs={resolved}"),
            );
            assert_eq!(s.get("g:80", "/; /b"), served);
        }

        s.revoke();
        assert_eq!(s.get("g:80", "/; /b"), "500 500");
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
            s.apply(&format!("{kind} r"), &format!("{hostnames} rules: [{{->a}}]"));
        }

        for (listener, kind, status) in [
            (
                "protocol: HTTPS, tls: {certificateRefs: [{name: s}]}",
                "HTTPRoute",
                "l:HTTP+GRPC:1",
            ),
            ("protocol: HTTP", "HTTPRoute", "l:HTTP+GRPC:1"),
            ("protocol: TLS, tls: {mode: Passthrough}", "TLSRoute", "l:TLS:1"),
            (
                "protocol: TLS, tls: {mode: Terminate, certificateRefs: [{name: s}]}",
                "TLSRoute",
                "l:TLS:1",
            ),
            ("protocol: TCP", "TCPRoute", "l:TCP:1"),
            ("protocol: UDP", "UDPRoute", "l:UDP:1"),
        ] {
            s.apply(
                "Gateway g",
                &format!("listeners: [{{name: l, port: 443, {listener}}}]"),
            );
            s.assert_conditions("Gateway g /listeners/0", READY);
            assert_eq!(s.listeners("Gateway g"), status);
            for other in routes {
                let expected = if other == kind {
                    "Accepted=True"
                } else {
                    "Accepted=False:NotAllowedByListeners"
                };
                s.assert_conditions(&format!("{other} r"), expected);
            }
        }

        let kinds = "allowedRoutes: {kinds: [{kind: TCPRoute}, {kind: TLSRoute}]}";
        s.apply(
            "Gateway g",
            &format!(
                "listeners: [{{name: l, port: 443, protocol: TLS, tls: {{mode: Passthrough}}, {kinds}}}]"
            ),
        );
        s.assert_conditions("Gateway g /listeners/0", "ResolvedRefs=False:InvalidRouteKinds");
        assert_eq!(s.listeners("Gateway g"), "l:TLS:1");
    });
}
