//! Requests to Gateways with addresses of their own: which rule they match, and what its filters do.

use super::condition::ConditionType::{Accepted, ResolvedRefs};
use super::site::{HTTP, site};
use crate::mirroring::{mirror, next_copy};
use crate::outcome::Outcome::Status;
use crate::outcome::{redirect_to, served_by};
use crate::world::{AUTH, C};

#[test]
fn a_route_answers_at_its_own_gateways_alone() {
    site(|s| {
        s.apply("Gateway h", HTTP);
        s.apply("HTTPRoute of-g", "rules: [{backendRefs: [{name: a, port: 80}]}]");
        s.apply(
            "HTTPRoute of-h",
            "parentRefs: [{name: h}], rules: [{backendRefs: [{name: b, port: 80}]}]",
        );
        s.apply(
            "HTTPRoute both",
            "parentRefs: [{name: g}, {name: h}],
             rules: [{matches: [{path: {value: /both}}], backendRefs: [{name: a, port: 80}]}]",
        );

        assert_eq!(s.get("g:80", "/"), served_by("a"));
        assert_eq!(s.get("g:80", "/both"), served_by("a"));
        assert_eq!(s.get("h:80", "/"), served_by("b"));
        assert_eq!(s.get("h:80", "/both"), served_by("a"));
        s.assert_conditions("HTTPRoute both /parents/1", &[Accepted.is_true()]);
        assert_ne!(
            s.status("Gateway g")["addresses"],
            s.status("Gateway h")["addresses"]
        );
    });
}

#[test]
fn exact_paths_come_first_and_then_the_longest() {
    site(|s| {
        s.apply(
            "HTTPRoute r",
            "rules: [
                {name: short, matches: [{path: {value: /p}}], backendRefs: [{name: a, port: 80}]},
                {name: long, matches: [{path: {value: /p/q/}}], backendRefs: [{name: b, port: 80}]},
                {
                    matches: [{path: {type: Exact, value: /p/q/r}}, {path: {type: Exact, value: /e}}],
                    backendRefs: [{name: a, port: 80}]
                }
            ]",
        );
        assert_eq!(s.get("g:80", "/p"), served_by("a"));
        assert_eq!(s.get("g:80", "/p/x"), served_by("a"));
        assert_eq!(s.get("g:80", "/p/q"), served_by("b"));
        assert_eq!(s.get("g:80", "/p/q/x"), served_by("b"));
        assert_eq!(s.get("g:80", "/p/q/r"), served_by("a"));
        assert_eq!(s.get("g:80", "/p/q/r/"), served_by("b"));
        assert_eq!(s.get("g:80", "/pq"), Status(404));
        assert_eq!(s.get("g:80", "/e"), served_by("a"));
        assert_eq!(s.get("g:80", "/e/"), Status(404));
        assert_eq!(s.get("g:80", "/E"), Status(404));
        assert_eq!(s.get("g:80", "/e/x"), Status(404));
        assert_eq!(s.get("g:80", "/"), Status(404));
    });
}

#[test]
fn methods_come_before_headers_and_headers_before_the_query() {
    site(|s| {
        let one = "{name: Size, value: s}";
        let two = "{name: Shape, value: round}";
        s.apply(
            "HTTPRoute r",
            &format!(
                "rules: [
                    {{matches: [{{queryParams: [{one}]}}], backendRefs: [{{name: b, port: 80}}]}},
                    {{matches: [{{queryParams: [{one}, {two}]}}], backendRefs: [{{name: a, port: 80}}]}},
                    {{
                        matches: [{{headers: [{one}]}}, {{headers: [{{name: Size, value: m}}]}}],
                        backendRefs: [{{name: a, port: 80}}]
                    }},
                    {{matches: [{{headers: [{one}, {two}]}}], backendRefs: [{{name: b, port: 80}}]}},
                    {{matches: [{{method: PUT}}], backendRefs: [{{name: b, port: 80}}]}},
                    {{matches: [{{path: {{value: /p}}}}], backendRefs: [{{name: a, port: 80}}]}}
                ]"
            ),
        );

        assert_eq!(s.get("g:80", "/ size:s"), served_by("a"));
        assert_eq!(s.get("g:80", "/ SIZE:m"), served_by("a"));
        assert_eq!(s.get("g:80", "/ size:s shape:round"), served_by("b"));
        assert_eq!(s.get("g:80", "/ size:S"), Status(404));
        assert_eq!(s.get("g:80", "/ shape:round"), Status(404));
        assert_eq!(s.get("g:80", "/?Size=s"), served_by("b"));
        assert_eq!(s.get("g:80", "/?Shape=round&Size=s&x"), served_by("a"));
        assert_eq!(s.get("g:80", "/?size=s"), Status(404));
        assert_eq!(s.get("g:80", "/?Size=ss"), Status(404));
        assert_eq!(s.get("g:80", "/?Size=s size:s"), served_by("a"));
        assert_eq!(s.get("g:80", "PUT /"), served_by("b"));
        assert_eq!(s.get("g:80", "POST /"), Status(404));
        assert_eq!(s.get("g:80", "PUT / size:s"), served_by("b"));
        assert_eq!(s.get("g:80", "PUT /p"), served_by("a"));
    });
}

fn listener(name: &str, host: &str) -> String {
    format!("{{name: {name}, port: 80, protocol: HTTP, hostname: '{host}'}}")
}

#[test]
fn hosts_belong_to_one_listener_and_to_what_its_routes_have_in_common_with_it() {
    site(|s| {
        let listeners = [
            listener("wide", "*.test"),
            listener("narrow", "*.w.test"),
            listener("one", "x.w.test"),
        ];
        s.apply(
            "Gateway g",
            &format!(
                "listeners: [{{name: any, port: 80, protocol: HTTP}}, {}]",
                listeners.join(", ")
            ),
        );
        let hosts = [
            ("any", "example"),
            ("wide", "w.test"),
            ("narrow", "y.z.w.test"),
            ("one", "x.w.test"),
        ];

        for hostnames in ["[]", "[example, '*.test', '*.w.test', x.w.test]"] {
            for (name, _) in hosts {
                let rules = format!(
                    "rules: [{{
                        matches: [{{path: {{value: /{name}}}}}],
                        backendRefs: [{{name: a, port: 80}}]
                    }}]"
                );
                s.apply(
                    &format!("HTTPRoute {name}"),
                    &format!(
                        "parentRefs: [{{name: g, sectionName: {name}}}], hostnames: {hostnames}, {rules}"
                    ),
                );
            }
            for (owner, host) in hosts {
                for (path, _) in hosts {
                    let expected = if owner == path {
                        served_by("a")
                    } else {
                        Status(404)
                    };
                    assert_eq!(
                        s.get("g:80", &format!("{host}/{path}")),
                        expected,
                        "{host}/{path} {hostnames}"
                    );
                }
            }
        }

        s.apply(
            "HTTPRoute wide",
            "parentRefs: [{name: g, sectionName: wide}],
             hostnames: [v.test, v.example],
             rules: [{backendRefs: [{name: b, port: 80}]}]",
        );
        assert_eq!(s.get("g:80", "v.test/"), served_by("b"));
        assert_eq!(s.get("g:80", "v.test:1234/"), served_by("b"));
        assert_eq!(s.get("g:80", "v.example/"), Status(404));
        assert_eq!(s.get("g:80", "u.test/"), Status(404));
    });
}

#[test]
fn redirects_keep_the_port_of_the_listener_unless_the_scheme_changes() {
    site(|s| {
        let https = "{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: s}]}}";
        s.apply(
            "Gateway g",
            &format!(
                "listeners: [
                    {{name: http, port: 80, protocol: HTTP}},
                    {{name: alt, port: 8080, protocol: HTTP}},
                    {https}
                ]"
            ),
        );
        for (filter, at_80, at_8080, at_443) in [
            (
                "hostname: v.test",
                redirect_to(302, "http://v.test/"),
                redirect_to(302, "http://v.test:8080/"),
                redirect_to(302, "https://v.test/"),
            ),
            (
                "port: 80",
                redirect_to(302, "http://w.test/"),
                redirect_to(302, "http://w.test/"),
                redirect_to(302, "https://w.test:80/"),
            ),
            (
                "port: 8443",
                redirect_to(302, "http://w.test:8443/"),
                redirect_to(302, "http://w.test:8443/"),
                redirect_to(302, "https://w.test:8443/"),
            ),
            (
                "scheme: https",
                redirect_to(302, "https://w.test/"),
                redirect_to(302, "https://w.test/"),
                redirect_to(302, "https://w.test/"),
            ),
            (
                "scheme: http, port: 81",
                redirect_to(302, "http://w.test:81/"),
                redirect_to(302, "http://w.test:81/"),
                redirect_to(302, "http://w.test:81/"),
            ),
        ] {
            s.apply(
                "HTTPRoute r",
                &format!("rules: [{{filters: [{{type: RequestRedirect, requestRedirect: {{{filter}}}}}]}}]"),
            );

            assert_eq!(s.get("g:80", "/"), at_80, "{filter}");
            assert_eq!(s.get("g:8080", "/"), at_8080, "{filter}");
            assert_eq!(s.https("g:443", "w.test", &[]), at_443, "{filter}");
        }

        for status in [301, 302, 303, 307, 308] {
            let filter = format!(
                "{{type: RequestRedirect, requestRedirect: {{hostname: v.test, statusCode: {status}}}}}"
            );
            s.apply("HTTPRoute r", &format!("rules: [{{filters: [{filter}]}}]"));
            assert_eq!(s.get("g:80", "POST /x"), redirect_to(status, "http://v.test/x"));
        }
    });
}

#[test]
fn headers_are_set_added_and_removed_both_ways() {
    site(|s| {
        let pod = "HTTP/1.1 200 OK\r\nX-Set: 1\r\nX-Add: 1\r\nX-Remove: 1\r\nContent-Length: 0\r\n\r\n";
        crate::world::pod(C, move |_| pod.to_string());
        s.service("c", C);
        let change =
            "{set: [{name: X-Set, value: '2'}], add: [{name: x-add, value: '2'}], remove: [X-REMOVE]}";
        s.apply(
            "HTTPRoute r",
            &format!(
                "rules: [
                    {{
                        filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {change}}}],
                        backendRefs: [{{name: a, port: 80}}]
                    }},
                    {{
                        matches: [{{path: {{value: /c}}}}],
                        filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {change}}}],
                        backendRefs: [{{name: c, port: 80}}]
                    }}
                ]"
            ),
        );

        for head in [
            s.send("g:80", "/ x-set:1 X-ADD:1 x-remove:1").body,
            s.send("g:80", "/c").head,
        ] {
            let mut lines: Vec<&str> = head
                .lines()
                .filter(|line| {
                    ["x-set", "x-add", "x-remove"]
                        .iter()
                        .any(|name| line.starts_with(name))
                })
                .collect();
            lines.sort_unstable();
            assert_eq!(lines, ["x-add: 1", "x-add: 2", "x-set: 2"]);
        }
    });
}

fn mirror_filter(name: &str, share: &str) -> String {
    format!("{{type: RequestMirror, requestMirror: {{backendRef: {{name: {name}, port: 80}}, {share}}}}}")
}

#[test]
fn several_mirrors_get_their_share_of_the_requests() {
    site(|s| {
        let all_copies = mirror(C);
        let sampled_copies = mirror(AUTH);
        s.service("all", C);
        s.service("some", AUTH);

        for (path, share) in [
            ("percent", "percent: 25"),
            ("fraction", "fraction: {numerator: 1, denominator: 4}"),
        ] {
            s.apply(
                "HTTPRoute r",
                &format!(
                    "rules: [{{filters: [{}, {}], backendRefs: [{{name: a, port: 80}}]}}]",
                    mirror_filter("some", share),
                    mirror_filter("all", "")
                ),
            );
            for _ in 0..200 {
                assert_eq!(s.get("g:80", &format!("/{path}")), served_by("a"));
                assert!(next_copy(&all_copies).head.starts_with(&format!("GET /{path} ")));
            }
            // 50 are expected, with a standard deviation of 6.
            let count = sampled_copies.try_iter().count();

            assert!((15..85).contains(&count), "{share}: {count}");
        }
    });
}

/// A rule with a backend `a` that has filters, and a backend `b` without any.
fn rules(weight_of_a: u8, weight_of_b: u8) -> String {
    let filters = "[
        {type: RequestMirror, requestMirror: {backendRef: {name: c, port: 80}}},
        {type: CORS, cors: {allowOrigins: ['https://o.test']}}
    ]";
    format!(
        "rules: [{{
            backendRefs: [
                {{name: a, port: 80, weight: {weight_of_a}, filters: {filters}}},
                {{name: b, port: 80, weight: {weight_of_b}}}
            ]
        }}]"
    )
}

#[test]
fn single_backends_have_mirrors_and_cors() {
    site(|s| {
        let copies = mirror(C);
        s.service("c", C);

        let preflight = "OPTIONS /pre origin:https://o.test access-control-request-method:PUT";
        s.apply("HTTPRoute r", &rules(0, 1));
        assert_eq!(s.get("g:80", preflight), served_by("b"));
        assert_eq!(
            s.send("g:80", "/b origin:https://o.test")
                .header("access-control-allow-origin"),
            None
        );

        s.apply("HTTPRoute r", &rules(1, 0));
        s.assert_conditions("HTTPRoute r", &[Accepted.is_true(), ResolvedRefs.is_true()]);

        for (request, body) in [(preflight, ""), ("/a origin:https://o.test", "a")] {
            let response = s.send("g:80", request);
            assert_eq!(
                response.header("access-control-allow-origin"),
                Some("https://o.test")
            );
            assert_eq!(response.status, 200);
            assert_eq!(response.pod_name(), body);
        }

        assert!(
            next_copy(&copies).head.starts_with("GET /a "),
            "only requests to this backend are copied"
        );
    });
}
