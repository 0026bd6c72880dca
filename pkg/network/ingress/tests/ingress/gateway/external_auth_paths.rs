//! Requests for a rule with the ExternalAuth filter must not reach an open rule.

use super::external_auth::{BACKEND, SERVICE, filter};
use super::site::site;
use crate::cluster::prefix;
use crate::outcome::Outcome::Status;
use crate::outcome::served_by;
use crate::world::{C, pod};

#[test]
fn dot_segments_do_not_lead_around_the_filter() {
    site(|s| {
        let filter = filter(&format!("{SERVICE}, http: {{}}"));
        let admin = format!("{{matches: [{{path: {{value: /admin}}}}], filters: [{filter}], {BACKEND}}}");
        s.service("c", C);
        s.apply("HTTPRoute r", &format!("hostnames: [w.test], rules: [{admin}]"));
        s.apply("HTTPRoute open", &format!("rules: [{{{BACKEND}}}]"));

        // Without a pool, the Gateway shares the port of the ingress.
        for has_pool in [true, false] {
            s.has_pool = has_pool;
            s.reconcile();

            for path in [
                "/admin/../open",
                "/admin/x%2f..%2f..%2fopen",
                "/open/..;/admin",
                "/open/..%5cadmin",
            ] {
                assert_eq!(s.get("g:80", path), Status(400), "{path}");
                assert_eq!(s.get("g:80", &format!("v.test{path}")), served_by("a"), "{path}");
            }
            assert_eq!(s.get("g:80", "/open"), served_by("a"));
        }
    });
}

#[test]
fn path_parameters_and_backslashes_do_not_bypass_the_filter() {
    site(|s| {
        pod(C, |_| "HTTP/1.1 401 X\r\nContent-Length: 0\r\n\r\n".to_string());
        s.service("c", C);
        s.apply("HTTPRoute open", &format!("rules: [{{{BACKEND}}}]"));

        for (service, denial) in [("c", 401), ("missing", 500)] {
            let filter = filter(&format!("backendRef: {{name: {service}, port: 80}}, http: {{}}"));
            let admin = format!("{{matches: [{{path: {{value: /admin}}}}], filters: [{filter}], {BACKEND}}}");
            s.apply("HTTPRoute r", &format!("hostnames: [w.test], rules: [{admin}]"));

            for has_pool in [true, false] {
                s.has_pool = has_pool;
                s.reconcile();

                for path in [
                    "/admin;x",
                    "/admin;x/users",
                    "/;x/admin",
                    "/admin%3bx",
                    "/admin%5cusers",
                ] {
                    assert_eq!(s.get("g:80", path), Status(400), "{path}");
                    assert_eq!(s.get("g:80", &format!("v.test{path}")), served_by("a"), "{path}");
                }
                assert_eq!(s.get("g:80", "/admin/users;x"), Status(denial));
                assert_eq!(s.get("g:80", "/shop;jsessionid=1"), served_by("a"));
            }
        }
    });
}

#[test]
fn an_invalid_match_closes_all_requests_that_it_may_cover() {
    site(|s| {
        s.service("c", C);
        let filter = filter(&format!("{SERVICE}, http: {{}}"));
        let open = format!("{{matches: [{{path: {{value: /}}}}, {{path: {{value: /admin}}}}], {BACKEND}}}");
        let invalid = "[{type: RegularExpression, name: a, value: '('}]";

        for (matches, elsewhere) in [
            (
                "path: {type: RegularExpression, value: '/admin/(.*'}".to_string(),
                Status(500),
            ),
            (
                format!("path: {{value: /admin}}, headers: {invalid}"),
                served_by("a"),
            ),
            (
                format!("path: {{value: /admin}}, queryParams: {invalid}"),
                served_by("a"),
            ),
        ] {
            let admin = format!("{{matches: [{{{matches}}}], filters: [{filter}], {BACKEND}}}");
            s.apply("HTTPRoute r", &format!("rules: [{open}, {admin}]"));

            assert_eq!(s.get("g:80", "/admin/users"), Status(500), "{matches}");
            assert_eq!(s.get("g:80", "/admin/../open"), Status(400), "{matches}");
            assert_eq!(s.get("g:80", "/open"), elsewhere, "{matches}");
        }
    });
}

#[test]
fn a_filter_for_any_host_does_not_affect_the_host_of_an_ingress() {
    site(|s| {
        s.has_pool = false;
        s.service("c", C);
        s.w.cluster.ingress("v", &[], &[prefix("v.test", "/", "a")]);
        let filter = filter(&format!("{SERVICE}, http: {{}}"));
        s.apply(
            "HTTPRoute r",
            &format!("rules: [{{filters: [{filter}], {BACKEND}}}]"),
        );

        assert_eq!(s.get("g:80", "/a/../b"), Status(400));
        assert_eq!(s.get("g:80", "v.test/a/../b"), served_by("a"));
    });
}
