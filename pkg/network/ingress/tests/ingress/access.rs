//! Access control, and which pods the ingress may reach.

use crate::world::{A, AUTH, B, World, pod, signed, world};

const PASSWORD: &str = "Authorization: Basic dTpw\r\n";

#[test]
fn denied_endpoints_are_skipped() {
    world(|w| {
        w.cluster.endpoints(
            "a",
            "http",
            &[("10.244.0.1", true, true), ("10.244.0.2", true, true)],
        );
        w.serve(&[]);
        w.gate.deny(A);
        let bodies: Vec<String> = (0..4).map(|_| w.get("/").body).collect();
        assert!(bodies.iter().all(|body| body.starts_with("b\n")), "{bodies:?}");
        w.gate.deny(B);
        assert_eq!(w.get("/").status, 503);
    });
}

#[test]
fn one_of_several_checks_can_be_enough() {
    world(|w| {
        w.cluster.secret("file", &[("auth", "u:{PLAIN}p\n")]);
        let mut statuses = |satisfy: &str, networks: &str| {
            w.serve(&[
                ("satisfy", satisfy),
                ("whitelist-source-range", networks),
                ("auth-type", "basic"),
                ("auth-secret", "file"),
            ]);
            [w.get("/").status, w.send("GET /", PASSWORD).status]
        };
        assert_eq!(statuses("all", "127.0.0.0/8"), [401, 200]);
        assert_eq!(statuses("all", "192.0.2.0/24"), [403, 403]);
        assert_eq!(statuses("any", "127.0.0.0/8"), [200, 200]);
        assert_eq!(statuses("any", "192.0.2.0/24"), [401, 200]);
    });
}

#[test]
fn the_config_map_can_ask_a_service_for_all_ingresses() {
    world(|w| {
        pod(AUTH, |request| {
            let status = if request.head.contains("\ncookie: in\n") {
                200
            } else {
                401
            };
            format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n")
        });
        let configure = |w: &mut World, url: &str| {
            let data = [("global-auth-url".to_string(), url.to_string())];
            w.cluster.view.defaults = svcnet_ingress::routing::defaults::Defaults::parse(&data.into());
        };
        configure(w, &format!("http://{AUTH}/"));
        w.serve(&[]);
        assert_eq!(
            [w.get("/").status, w.send("GET /", "Cookie: in\r\n").status],
            [401, 200]
        );
        w.serve(&[("enable-global-auth", "false")]);
        assert_eq!(w.get("/").status, 200);
        configure(w, "ftp://x/");
        w.serve(&[]);
        assert_eq!(w.get("/").status, 503, "nothing decides who may pass");
        w.serve(&[("enable-global-auth", "false")]);
        assert_eq!(w.get("/").status, 200);
    });
}

#[test]
fn an_authentication_service_in_the_cluster_is_asked_at_its_pods() {
    world(|w| {
        pod(AUTH, |_| "HTTP/1.1 204 X\r\n\r\n".to_string());
        w.cluster
            .service("auth", serde_json::json!({"ports": [{"port": 80}]}));
        w.cluster.endpoints("auth", "", &[("10.244.0.9", true, true)]);
        w.cluster.view.domain = "cluster.local".to_string();
        for host in ["auth.default.svc", "Auth.default.svc.cluster.local"] {
            w.serve(&[("auth-url", &format!("http://{host}/"))]);
            assert_eq!(w.get("/").status, 200, "{host}");
        }
        w.gate.deny(AUTH);
        assert_eq!(w.get("/").status, 500, "a NetworkPolicy applies");
    });
}

#[test]
fn clients_prove_who_they_are_by_a_certificate() {
    world(|w| {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name).to_string_lossy().into_owned();
            std::fs::write(&path, text).unwrap();
            path
        };
        let (authority, certificate, key) = signed("ann");
        let known = [file("known", &certificate), file("known-key", &key)];
        let (_, certificate, key) = signed("ann");
        let foreign = [file("foreign", &certificate), file("foreign-key", &key)];
        w.cluster.secret("ca", &[("ca.crt", &authority)]);
        w.cluster.ingress("open", &[], &["v.test Prefix / a"]);
        let serve = |w: &mut World, more: &[(&str, &str)]| {
            let annotations = [
                ("auth-tls-secret", "default/ca"),
                ("auth-tls-pass-certificate-to-upstream", "true"),
            ];
            w.serve(&[&annotations, more].concat());
        };
        let get = |w: &World, pair: Option<&[String; 2]>| {
            let pair = pair.map(|[certificate, key]| ["--cert", certificate, "--key", key]);
            let pair = pair.as_ref().map_or(&[][..], |pair| &pair[..]);
            let forged = "ssl-client-verify: SUCCESS";
            w.curl(&[&["-i", "--http1.1", "-H", forged], pair, &["https://w.test/"]].concat())
        };
        serve(w, &[]);
        assert!(get(w, None).starts_with("HTTP/1.1 400 "));
        assert!(get(w, Some(&foreign)).starts_with("HTTP/1.1 400 "));
        let passed = get(w, Some(&known));
        for line in [
            "ssl-client-verify: SUCCESS",
            "ssl-client-subject-dn: CN=ann",
            "ssl-client-cert: -----BEGIN%20CERTIFICATE-----%0A",
        ] {
            assert!(passed.contains(line), "{line}: {passed}");
        }
        assert_eq!(w.get("/").status, 400, "without TLS");
        let other = w.curl(&["-i", "--http1.1", "-H", "Host: w.test", "https://v.test/"]);
        assert!(other.starts_with("HTTP/1.1 421 "), "{other}");

        let snippet = "proxy_set_header X-Certificate $ssl_client_escaped_cert;";
        serve(
            w,
            &[
                ("configuration-snippet", snippet),
                ("auth-tls-match-cn", "CN=(ann|bob)"),
            ],
        );
        assert!(get(w, Some(&known)).contains("\nx-certificate: -----BEGIN%20CERTIFICATE-----%0A"));
        serve(w, &[("auth-tls-match-cn", "CN=(bob|eve)")]);
        assert!(get(w, Some(&known)).starts_with("HTTP/1.1 403 "));
        serve(w, &[("auth-tls-error-page", "https://help.test/")]);
        assert!(get(w, None).contains("location: https://help.test/"));
        serve(w, &[("auth-tls-verify-client", "optional")]);
        assert!(get(w, None).contains("ssl-client-verify: NONE"));
        assert!(get(w, Some(&foreign)).starts_with("HTTP/1.1 400 "));
        serve(w, &[("auth-tls-verify-client", "optional_no_ca")]);
        assert!(get(w, Some(&foreign)).contains("ssl-client-verify: FAILED"));
        w.serve(&[("auth-tls-secret", "absent")]);
        assert_eq!(w.get("/").status, 503);
    });
}
