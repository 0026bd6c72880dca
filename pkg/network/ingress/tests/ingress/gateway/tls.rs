//! HTTPS and TLS listeners, with an address from a pool and at the nodes.

use svcnet_ingress::inspect::explain::explain;

use super::condition::ConditionType::{Accepted, ResolvedRefs};
use super::site::{READY, Site, listener_status, served_over_tls, site, tls_pod};
use crate::outcome::Outcome::{NoResponse, Status};
use crate::outcome::served_by;
use crate::world::{C, issue_certificate};

const PASSTHROUGH: &str = "port: 443, protocol: TLS, tls: {mode: Passthrough}";
const TERMINATE: &str = "port: 443, protocol: TLS, tls: {mode: Terminate, certificateRefs: [{name: s}]}";
const HTTPS: &str = "port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: s}]}";

/// Runs a test with and without a pool. The pod of the Service `c` terminates TLS.
fn with_and_without_pool(test: impl Fn(&mut Site<'_>) + Sync) {
    for has_pool in [true, false] {
        site(|s| {
            tls_pod(C, &issue_certificate("pod.test"), None);
            s.service("c", C);
            s.has_pool = has_pool;
            test(s);
        });
    }
}

#[test]
fn a_request_for_another_listener_gets_421() {
    with_and_without_pool(|s| {
        let listeners = format!(
            "{{name: one, hostname: x.w.test, {HTTPS}}}, {{name: wide, hostname: '*.w.test', {HTTPS}}}"
        );
        s.apply(
            "Gateway g",
            &format!("listeners: [{listeners}, {{name: any, {HTTPS}}}]"),
        );
        s.apply(
            "HTTPRoute one",
            "parentRefs: [{name: g, sectionName: one}], rules: [{backendRefs: [{name: a, port: 80}]}]",
        );
        s.apply(
            "HTTPRoute rest",
            "hostnames: ['*.w.test', v.test],
             parentRefs: [{name: g, sectionName: wide}, {name: g, sectionName: any}],
             rules: [{backendRefs: [{name: b, port: 80}]}]",
        );

        for (server_name, host, expected) in [
            ("x.w.test", "x.w.test", served_by("a")),
            ("x.w.test", "y.w.test", Status(421)),
            ("x.w.test", "v.test", Status(421)),
            ("y.w.test", "z.w.test", served_by("b")),
            ("y.w.test", "x.w.test", Status(421)),
            ("u.test", "v.test", served_by("b")),
            ("v.test", "u.test", Status(404)),
        ] {
            assert_eq!(
                s.https("g:443", server_name, &["-H", &format!("Host: {host}")]),
                expected,
                "{server_name} {host}"
            );
        }

        s.apply("Gateway g", &format!("listeners: [{listeners}]"));
        assert_eq!(
            s.https("g:443", "x.w.test", &["-H", "Host: v.test"]),
            Status(404),
            "no listener has the host"
        );
        assert_eq!(s.https("g:443", "v.test", &[]), NoResponse);
    });
}

#[test]
fn tls_routes_get_the_names_that_they_have_in_common_with_the_listener() {
    with_and_without_pool(|s| {
        for (listener, hostnames, served, refused) in [
            ("hostname: x.w.test,", "'*.w.test'", "x.w.test", "y.w.test"),
            ("hostname: '*.w.test',", "x.w.test, v.test", "x.w.test", "v.test"),
            ("hostname: '*.test',", "'*.w.test'", "y.x.w.test", "w.test"),
            ("", "w.test", "w.test", "v.test"),
        ] {
            s.apply(
                "Gateway g",
                &format!("listeners: [{{name: l, {listener} {PASSTHROUGH}}}]"),
            );
            s.apply(
                "TLSRoute r",
                &format!("hostnames: [{hostnames}], rules: [{{backendRefs: [{{name: c, port: 80}}]}}]"),
            );
            s.assert_conditions("TLSRoute r", &[Accepted.is_true(), ResolvedRefs.is_true()]);
            assert_eq!(s.https("g:443", served, &[]), served_over_tls(served));
            assert_eq!(s.https("g:443", refused, &[]), NoResponse, "{refused}");
        }

        s.apply(
            "Gateway g",
            &format!("listeners: [{{name: l, hostname: v.test, {PASSTHROUGH}}}]"),
        );
        s.assert_conditions(
            "TLSRoute r",
            &[Accepted.is_false().because("NoMatchingListenerHostname")],
        );
        assert_eq!(s.listeners("Gateway g"), [listener_status("l", &["TLSRoute"], 0)]);

        s.apply(
            "TLSRoute r",
            "parentRefs: [{name: g, sectionName: none}],
             hostnames: [v.test],
             rules: [{backendRefs: [{name: c, port: 80}]}]",
        );
        s.assert_conditions("TLSRoute r", &[Accepted.is_false().because("NoMatchingParent")]);
    });
}

#[test]
fn connections_to_invalid_backends_are_closed() {
    with_and_without_pool(|s| {
        s.apply("Gateway g", &format!("listeners: [{{name: l, {PASSTHROUGH}}}]"));
        for (backend, reason) in [
            ("name: none", "BackendNotFound"),
            ("name: c, group: a.test, kind: Bucket", "InvalidKind"),
            ("name: c, namespace: team", "RefNotPermitted"),
        ] {
            s.apply(
                "TLSRoute r",
                &format!("hostnames: [w.test], rules: [{{backendRefs: [{{port: 80, {backend}}}]}}]"),
            );
            s.assert_conditions(
                "TLSRoute r",
                &[Accepted.is_true(), ResolvedRefs.is_false().because(reason)],
            );
            assert_eq!(s.https("g:443", "w.test", &[]), NoResponse);
        }
    });
}

#[test]
fn one_port_terminates_tls_and_passes_it_through() {
    with_and_without_pool(|s| {
        let listeners = format!(
            "{{name: pass, hostname: '*.test', {PASSTHROUGH}}},
             {{name: end, hostname: end.test, {TERMINATE}}}"
        );
        s.apply(
            "Gateway g",
            &format!("listeners: [{listeners}, {{name: web, hostname: web.test, {HTTPS}}}]"),
        );
        s.apply(
            "TLSRoute pass",
            "parentRefs: [{name: g, sectionName: pass}],
             hostnames: ['*.test'],
             rules: [{backendRefs: [{name: c, port: 80}]}]",
        );
        s.apply(
            "TLSRoute end",
            "parentRefs: [{name: g, sectionName: end}],
             hostnames: [end.test],
             rules: [{backendRefs: [{name: a, port: 80}]}]",
        );
        s.apply("HTTPRoute web", "rules: [{backendRefs: [{name: b, port: 80}]}]");

        for listener in 0..3 {
            s.assert_conditions(&format!("Gateway g /listeners/{listener}"), READY);
        }

        assert_eq!(s.https("g:443", "x.test", &[]), served_over_tls("x.test"));
        assert_eq!(s.https("g:443", "end.test", &[]), served_by("a"));
        assert_eq!(s.https("g:443", "web.test", &[]), served_by("b"));

        let relayed = s.curl("g:443", &["https://end.test/"]);
        assert!(
            !relayed.contains("x-forwarded"),
            "the bytes are not read as HTTP: {relayed}"
        );

        for (url, step) in [
            ("https://x.test/", "TLS is passed through to Service default/c:80"),
            (
                "https://end.test/",
                "TLS is terminated, and the stream is forwarded to Service default/a:80",
            ),
        ] {
            let explanation = explain(&s.w.cluster.view, url, None, &|_| None).unwrap();
            assert_eq!(explanation.steps, [step]);
        }
    });
}
