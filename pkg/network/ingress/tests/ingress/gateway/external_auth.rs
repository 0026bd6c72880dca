//! The ExternalAuth filter with services that speak HTTP.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use super::condition::ConditionType::{Accepted, ResolvedRefs};
use super::site::{Site, site, tls_pod};
use crate::outcome::Outcome::Status;
use crate::outcome::{redirect_to, served_by};
use crate::world::{C, ReceivedRequest, Response, issue_certificate, ok, pod};

pub(super) const SERVICE: &str = "backendRef: {name: c, port: 80}";
pub(super) const BACKEND: &str = "backendRefs: [{name: a, port: 80}]";
/// The credentials `ann:word`.
const ANN: &str = "Authorization: Basic YW5uOndvcmQ=\r\n";

const NGINX: &str = "
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    server {
        listen 10.244.0.3:8080;
        location /check/ {
            auth_basic lab;
            auth_basic_user_file users;
            try_files /none @allowed;
        }
        location @allowed {
            add_header Remote-User $remote_user;
            return 200;
        }
    }
}";

struct Nginx {
    process: Child,
    _directory: tempfile::TempDir,
}

impl Nginx {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("nginx.conf"), NGINX).unwrap();
        fs::write(directory.path().join("users"), "ann:{PLAIN}word\n").unwrap();

        let process = Command::new("setpriv")
            .args([
                "--pdeathsig",
                "KILL",
                "nginx",
                "-e",
                "stderr",
                "-c",
                "nginx.conf",
                "-p",
            ])
            .arg(directory.path())
            .spawn()
            .unwrap();
        let nginx = Self {
            process,
            _directory: directory,
        };

        let deadline = Instant::now() + Duration::from_secs(60);
        while TcpStream::connect(C).is_err() {
            assert!(Instant::now() < deadline, "nginx does not listen");
            std::thread::sleep(Duration::from_millis(20));
        }
        nginx
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

pub(super) fn filter(config: &str) -> String {
    format!("{{type: ExternalAuth, externalAuth: {{protocol: HTTP, {config}}}}}")
}

/// Applies a route to `a` that the Service `c` authorizes.
fn protect(s: &mut Site<'_>, config: &str) {
    s.service("c", C);
    let filter = filter(&format!("{SERVICE}, {config}"));
    s.apply(
        "HTTPRoute r",
        &format!("rules: [{{filters: [{filter}], {BACKEND}}}]"),
    );
}

/// Starts a service with a fixed response, and returns the requests that it receives.
fn auth_service(response: &'static str) -> Receiver<ReceivedRequest> {
    let (sender, requests) = channel();
    pod(C, move |request| {
        _ = sender.send(ReceivedRequest {
            head: request.head.clone(),
            body: request.body.clone(),
        });
        response.to_string()
    });
    requests
}

/// Sends `METHOD URI` with further lines of the head, and a body.
pub(super) fn send(s: &Site<'_>, line: &str, headers: &str, body: &str) -> Response {
    let request = format!("{line} HTTP/1.1\r\nHost: w.test\r\nConnection: close\r\n{headers}\r\n{body}");
    let mut stream = s.connect("g:80").unwrap();
    stream.write_all(request.as_bytes()).unwrap();

    let mut response = String::new();
    _ = stream.read_to_string(&mut response);
    Response::parse(&response)
}

/// The values of a header in the head of a request.
pub(super) fn values<'a>(head: &'a str, name: &str) -> Vec<&'a str> {
    let fields = head.lines().filter_map(|line| line.split_once(": "));
    fields
        .filter(|(field, _)| *field == name)
        .map(|(_, value)| value)
        .collect()
}

#[test]
fn nginx_authenticates_clients() {
    site(|s| {
        let nginx = Nginx::start();
        protect(
            s,
            "http: {path: /check, allowedResponseHeaders: [Remote-User, Remote-Groups]}",
        );
        s.assert_conditions("HTTPRoute r", &[Accepted.is_true(), ResolvedRefs.is_true()]);

        let anonymous = send(s, "GET /", "Remote-User: ann\r\n", "");
        assert_eq!(anonymous.status, 401);
        assert_eq!(anonymous.header("www-authenticate"), Some("basic realm=\"lab\""));
        assert_eq!(anonymous.header("content-type"), Some("text/html"));
        assert!(anonymous.body.contains("Authorization Required"), "{anonymous:?}");

        let forged = format!("{ANN}Remote-User: root\r\nRemote-Groups: wheel\r\nConnection: remote-user\r\n");
        let allowed = send(s, "POST /form", &format!("{forged}Content-Length: 3\r\n"), "a=1");
        assert_eq!(allowed.pod_name(), "a");
        assert_eq!(values(&allowed.body, "remote-user"), ["ann"]);
        assert!(values(&allowed.body, "remote-groups").is_empty());
        assert!(allowed.body.ends_with("a=1"), "{allowed:?}");

        assert_eq!(send(s, "GET /a/../b", ANN, "").status, 400);

        drop(nginx);
        assert_eq!(send(s, "GET /", ANN, "").status, 500);
    });
}

#[test]
fn the_service_receives_only_the_allowed_headers() {
    site(|s| {
        let requests = auth_service("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        let headers = format!("{ANN}Cookie: c=1\r\nX-Forwarded-For: 192.0.2.1\r\nContent-Length: 1\r\n");

        protect(s, "http: {}");
        assert_eq!(send(s, "PUT /a?b=%20", &headers, "x").status, 200);
        let head = requests.try_recv().unwrap().head;
        let mut lines: Vec<&str> = head.lines().collect();
        lines.sort_unstable();
        assert_eq!(
            lines,
            [
                "PUT /a?b=%20 HTTP/1.1",
                "authorization: Basic YW5uOndvcmQ=",
                "content-length: 0",
                "host: w.test"
            ]
        );

        protect(
            s,
            "http: {path: /check/, allowedHeaders: [cookie, X-Forwarded-For]}",
        );
        assert_eq!(send(s, "PUT /a", &headers, "x").status, 200);
        let head = requests.try_recv().unwrap().head;
        assert!(head.starts_with("PUT /check/a "), "{head}");
        assert_eq!(values(&head, "cookie"), ["c=1"]);
        assert_eq!(values(&head, "x-forwarded-for"), ["127.0.0.1"]);
    });
}

#[test]
fn without_a_list_the_backend_receives_all_headers_that_describe_the_client() {
    site(|s| {
        let _requests = auth_service(
            "HTTP/1.1 200 OK\r\nHost: other\r\nX-Role: a\r\nX-Role: b\r\nSet-Cookie: s=2\r\n\
             Content-Type: text/html\r\nContent-Length: 2\r\n\r\nok",
        );
        protect(s, "http: {}");

        let headers = "X-Role: root\r\nContent-Type: application/json\r\nContent-Length: 4\r\n";
        let response = send(s, "POST /", headers, "null");
        assert_eq!(values(&response.body, "x-role"), ["a", "b"]);
        assert_eq!(values(&response.body, "host"), ["w.test"]);
        assert_eq!(values(&response.body, "content-type"), ["application/json"]);
        assert!(response.body.ends_with("null"), "{response:?}");
        assert_eq!(response.header("set-cookie"), Some("s=2"));
        assert!(values(&response.body, "set-cookie").is_empty());
    });
}

#[test]
fn the_service_judges_the_host_that_selected_the_route() {
    site(|s| {
        let requests = auth_service("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        s.w.cluster.view.defaults.use_forwarded_headers = true;
        protect(s, "http: {allowedHeaders: [X-Forwarded-Host]}");

        assert_eq!(s.get("g:80", "/ X-Forwarded-Host:public.test"), served_by("a"));
        let head = requests.try_recv().unwrap().head;
        assert_eq!(values(&head, "host"), ["w.test"]);
        assert_eq!(values(&head, "x-forwarded-host"), ["w.test"]);

        let mut stream = s.connect("g:80").unwrap();
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: W.test.:80\r\n\r\n")
            .unwrap();
        assert_eq!(values(&requests.recv().unwrap().head, "host"), ["w.test:80"]);
    });
}

#[test]
fn only_status_200_allows_a_request() {
    site(|s| {
        pod(C, |request| {
            match request.head.split([' ', '/']).nth(2).unwrap() {
                "200" => ok(""),
                "closed" => String::new(),
                "garbage" => "200 OK\r\n\r\n".to_string(),
                "302" => "HTTP/1.1 302 Found\r\nLocation: /login\r\nContent-Length: 0\r\n\r\n".to_string(),
                status => format!("HTTP/1.1 {status} Other\r\nContent-Length: 0\r\n\r\n"),
            }
        });
        protect(s, "http: {}");

        for (path, expected) in [
            ("/200", served_by("a")),
            ("/202", Status(403)),
            ("/302", redirect_to(302, "/login")),
            ("/429", Status(429)),
            ("/503", Status(500)),
            ("/closed", Status(500)),
            ("/garbage", Status(500)),
        ] {
            assert_eq!(s.get("g:80", path), expected, "{path}");
        }

        s.w.policy.deny(C);
        assert_eq!(s.get("g:80", "/200"), Status(500));
    });
}

#[test]
fn a_hanging_service_denies_requests_and_delays_no_other_route() {
    site(|s| {
        let _never_accepts = TcpListener::bind(C).unwrap();
        s.service("c", C);
        s.apply(
            "HTTPRoute open",
            "rules: [{matches: [{path: {value: /open}}], backendRefs: [{name: b, port: 80}]}]",
        );

        for protocol in ["protocol: HTTP, http: {}", "protocol: GRPC, grpc: {}"] {
            let filter = format!("{{type: ExternalAuth, externalAuth: {{{SERVICE}, {protocol}}}}}");
            let rule = format!("{{filters: [{filter}], timeouts: {{request: 300ms}}, {BACKEND}}}");
            s.apply("HTTPRoute r", &format!("rules: [{rule}]"));

            assert_eq!(s.get("g:80", "/"), Status(500), "{protocol}");
            assert_eq!(s.get("g:80", "/open"), served_by("b"));
        }
    });
}

#[test]
fn a_body_is_forwarded_whole_or_rejected() {
    site(|s| {
        let requests = auth_service("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        protect(s, "http: {}, forwardBody: {maxSize: 4}");

        let chunked = "Transfer-Encoding: chunked\r\n";
        for (headers, body) in [
            ("Content-Length: 4\r\n", "abcd"),
            (chunked, "2\r\nab\r\n2\r\ncd\r\n0\r\n\r\n"),
        ] {
            let response = send(s, "POST /", headers, body);
            assert!(response.body.ends_with("\nabcd"), "{response:?}");
            assert_eq!(requests.try_recv().unwrap().body, "abcd");
        }

        let over_http2 = s.curl(
            "g:80",
            &["--http2-prior-knowledge", "-d", "abcd", "http://w.test/"],
        );
        assert!(over_http2.ends_with("\nabcd"), "{over_http2}");
        assert_eq!(requests.try_recv().unwrap().body, "abcd");

        assert_eq!(send(s, "POST /", "Content-Length: 5\r\n", "abcde").status, 413);
        assert_eq!(
            send(s, "POST /", chunked, "3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n").status,
            413
        );
        assert!(requests.try_recv().is_err());
    });
}

#[test]
fn other_filters_apply_in_their_order() {
    site(|s| {
        pod(C, |request| match values(&request.head, "x-step")[..] {
            ["before"] => "HTTP/1.1 200 OK\r\nX-Step: service\r\nContent-Length: 0\r\n\r\n".to_string(),
            ["client"] => "HTTP/1.1 200 OK\r\nX-Step: allowed\r\nContent-Length: 0\r\n\r\n".to_string(),
            _ => "HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n".to_string(),
        });
        s.service("c", C);

        let auth = filter(&format!("{SERVICE}, http: {{allowedHeaders: [X-Step]}}"));
        let set =
            "{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-Step, value: before}]}}";
        let add =
            "{type: RequestHeaderModifier, requestHeaderModifier: {add: [{name: X-Step, value: after}]}}";
        for (filters, expected) in [
            (format!("{set}, {auth}"), vec!["service"]),
            (format!("{auth}, {add}"), vec!["allowed", "after"]),
        ] {
            s.apply(
                "HTTPRoute r",
                &format!("rules: [{{filters: [{filters}], {BACKEND}}}]"),
            );
            assert_eq!(
                values(&s.send("g:80", "/ X-Step:client").body, "x-step"),
                expected
            );
        }

        let redirect = "{type: RequestRedirect, requestRedirect: {hostname: v.test}}";
        s.apply(
            "HTTPRoute r",
            &format!("rules: [{{filters: [{auth}, {redirect}]}}]"),
        );
        assert_eq!(s.get("g:80", "/"), Status(403));
        assert_eq!(
            s.get("g:80", "/ X-Step:client"),
            redirect_to(302, "http://v.test/")
        );
    });
}

#[test]
fn an_unresolved_service_closes_the_rule() {
    site(|s| {
        pod(C, |_| ok(""));
        s.service("c", C);

        for (reference, reason) in [
            ("name: missing, port: 80", "BackendNotFound"),
            ("name: c, port: 81", "BackendNotFound"),
            ("name: c, group: example.com, kind: Bucket", "InvalidKind"),
            ("name: c, namespace: other, port: 80", "RefNotPermitted"),
        ] {
            let filter = filter(&format!("backendRef: {{{reference}}}, http: {{}}"));
            s.apply(
                "HTTPRoute r",
                &format!("rules: [{{filters: [{filter}], {BACKEND}}}]"),
            );

            s.assert_conditions("HTTPRoute r", &[ResolvedRefs.is_false().because(reason)]);
            assert_eq!(s.get("g:80", "/"), Status(500), "{reference}");
        }

        s.w.cluster.endpoints("c", "web", &[]);
        let filter = filter(&format!("{SERVICE}, http: {{}}"));
        s.apply(
            "HTTPRoute r",
            &format!("rules: [{{filters: [{filter}], {BACKEND}}}]"),
        );
        assert_eq!(s.get("g:80", "/"), Status(500));
    });
}

#[test]
fn a_service_in_another_namespace_needs_a_grant() {
    site(|s| {
        pod(C, |_| ok(""));
        s.service("c", C);
        s.apply(
            "Gateway g",
            "listeners: [{name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]",
        );
        let filter = filter("backendRef: {name: c, namespace: default, port: 80}, http: {}");
        let redirect = "{type: RequestRedirect, requestRedirect: {hostname: v.test}}";
        s.apply(
            "HTTPRoute team/r",
            &format!("rules: [{{filters: [{filter}, {redirect}]}}]"),
        );
        assert_eq!(s.get("g:80", "/"), Status(500));

        s.grant("HTTPRoute", "kind: Service, name: c");
        assert_eq!(s.get("g:80", "/"), redirect_to(302, "http://v.test/"));

        s.revoke();
        assert_eq!(s.get("g:80", "/"), Status(500));
    });
}

#[test]
fn an_unsupported_use_of_the_filter_closes_the_rule() {
    site(|s| {
        pod(C, |_| ok(""));
        s.service("c", C);

        let valid = filter(&format!("{SERVICE}, http: {{}}"));
        let bad_name = filter(&format!("{SERVICE}, http: {{allowedHeaders: ['a b']}}"));
        let huge_body = filter(&format!(
            "{SERVICE}, http: {{}}, forwardBody: {{maxSize: 2147483648}}"
        ));
        for rule in [
            format!("filters: [{valid}, {valid}], {BACKEND}"),
            format!("backendRefs: [{{name: a, port: 80, filters: [{valid}]}}]"),
            format!("filters: [{bad_name}], {BACKEND}"),
            format!("filters: [{huge_body}], {BACKEND}"),
        ] {
            s.apply("HTTPRoute r", &format!("rules: [{{{rule}}}]"));
            s.assert_conditions("HTTPRoute r", &[Accepted.is_false().because("UnsupportedValue")]);
            assert_eq!(s.get("g:80", "/"), Status(500), "{rule}");
        }
    });
}

#[test]
fn a_backend_tls_policy_applies_to_the_service() {
    site(|s| {
        let issued = issue_certificate("auth.test");
        tls_pod(C, &issued, None);
        s.w.cluster
            .config_map("default/ca", &[("ca.crt", &issued.authority)]);
        protect(s, "http: {}");

        for (hostname, authority, expected) in [
            ("other.test", "ca", Status(500)),
            ("auth.test", "missing", Status(500)),
            ("auth.test", "ca", served_by("a")),
        ] {
            let reference = format!("{{group: '', kind: ConfigMap, name: {authority}}}");
            let spec = format!(
                "targetRefs: [{{group: '', kind: Service, name: c}}],
                 validation: {{hostname: {hostname}, caCertificateRefs: [{reference}]}}"
            );
            s.apply("BackendTLSPolicy p", &spec);
            assert_eq!(s.get("g:80", "/"), expected, "{hostname}, {authority}");
        }
        s.assert_conditions("BackendTLSPolicy p /ancestors/0", &[Accepted.is_true()]);
    });
}
