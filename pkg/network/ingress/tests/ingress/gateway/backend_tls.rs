//! BackendTLSPolicies, and the certificate that a Gateway shows to backends.

use super::condition::ConditionType::{Accepted, ResolvedRefs};
use super::site::{HTTP, Site, key, served_over_tls, site, tls_pod};
use crate::outcome::Outcome::Status;
use crate::world::{C, issue_certificate, issue_certificate_with_uris};

const CA: &str = "caCertificateRefs: [{group: '', kind: ConfigMap, name: ca}]";

/// A route to the Service `c`, whose pod has a certificate for `*.pod.test` from the authority in the
/// ConfigMap `ca`.
fn serve(s: &mut Site<'_>, clients: Option<&str>) {
    let issued = issue_certificate_with_uris("*.pod.test", &["spiffe://test/c"]);
    tls_pod(C, &issued, clients);
    s.service("c", C);
    s.w.cluster
        .config_map("default/ca", &[("ca.crt", &issued.authority)]);
    s.apply("HTTPRoute r", "rules: [{backendRefs: [{name: c, port: 80}]}]");
}

fn policy(s: &mut Site<'_>, name: &str, section: &str, validation: &str) {
    let spec = format!(
        "targetRefs: [{{group: '', kind: Service, name: c, {section}}}], validation: {{{validation}}}"
    );
    s.apply(&format!("BackendTLSPolicy {name}"), &spec);
}

#[test]
fn backends_are_verified_by_authority_and_hostname() {
    site(|s| {
        serve(s, None);
        for (validation, expected) in [
            (format!("hostname: other.test, {CA}"), Status(502)),
            (
                "hostname: x.pod.test, caCertificateRefs: [{group: '', kind: ConfigMap, name: s}]"
                    .to_string(),
                Status(502),
            ),
            (
                "hostname: x.pod.test, wellKnownCACertificates: System".to_string(),
                Status(502),
            ),
            (
                format!("hostname: x.pod.test, {CA}"),
                served_over_tls("x.pod.test"),
            ),
        ] {
            policy(s, "p", "", &validation);
            s.assert_conditions(
                "BackendTLSPolicy p /ancestors/0",
                &[Accepted.is_true().because("Accepted"), ResolvedRefs.is_true()],
            );
            assert_eq!(s.get("g:80", "/"), expected, "{validation}");
        }

        let tls = "port: 443, tls: {certificateRefs: [{name: s}]}";
        s.apply(
            "Gateway g",
            &format!(
                "listeners: [
                    {{name: web, hostname: w.test, protocol: HTTPS, {tls}}},
                    {{name: raw, protocol: TLS, {tls}}}
                ]"
            ),
        );
        s.apply(
            "TLSRoute r",
            "hostnames: [v.test], rules: [{backendRefs: [{name: c, port: 80}]}]",
        );
        for name in ["w.test", "v.test"] {
            assert_eq!(
                s.https("g:443", name, &[]),
                served_over_tls("x.pod.test"),
                "{name}"
            );
        }

        s.w.cluster
            .config_map("default/ca", &[("ca.crt", &issue_certificate("x").authority)]);
        s.reconcile();
        assert_eq!(
            s.https("g:443", "w.test", &[]),
            Status(502),
            "open connections do not outlive their authority"
        );
    });
}

#[test]
fn alternative_names_take_the_place_of_the_hostname() {
    site(|s| {
        serve(s, None);
        for (hostname, names, expected) in [
            (
                "sni.test",
                "{type: Hostname, hostname: x.pod.test}",
                served_over_tls("sni.test"),
            ),
            (
                "sni.test",
                "{type: URI, uri: 'spiffe://test/c'}",
                served_over_tls("sni.test"),
            ),
            (
                "sni.test",
                "{type: URI, uri: 'spiffe://test/d'}, {type: Hostname, hostname: '*.pod.test'}",
                served_over_tls("sni.test"),
            ),
            (
                "x.pod.test",
                "{type: Hostname, hostname: x.y.pod.test}",
                Status(502),
            ),
            ("x.pod.test", "{type: URI, uri: 'spiffe://test/d'}", Status(502)),
        ] {
            policy(
                s,
                "p",
                "",
                &format!("hostname: {hostname}, subjectAltNames: [{names}], {CA}"),
            );
            s.assert_conditions("BackendTLSPolicy p /ancestors/0", &[Accepted.is_true()]);
            assert_eq!(s.get("g:80", "/"), expected, "{names}");
        }
    });
}

#[test]
fn a_policy_with_an_invalid_authority_closes_its_backend() {
    site(|s| {
        serve(s, None);
        s.w.cluster.config_map("default/junk", &[("ca.crt", "x")]);
        for (authority, reason) in [
            ("kind: ConfigMap, name: none", "InvalidCACertificateRef"),
            ("kind: ConfigMap, name: junk", "InvalidCACertificateRef"),
            ("kind: Vault, name: ca", "InvalidKind"),
        ] {
            policy(
                s,
                "p",
                "",
                &format!("hostname: x.pod.test, caCertificateRefs: [{{group: '', {authority}}}]"),
            );
            s.assert_conditions(
                "BackendTLSPolicy p /ancestors/0",
                &[
                    Accepted.is_false().because("NoValidCACertificate"),
                    ResolvedRefs.is_false().because(reason),
                ],
            );
            assert_eq!(s.get("g:80", "/"), Status(500));
        }
    });
}

#[test]
fn the_policy_for_a_port_comes_first_and_then_the_oldest() {
    site(|s| {
        serve(s, None);
        for (older, newer, section) in [("z", "a", ""), ("y", "b", "sectionName: web")] {
            for name in [older, newer] {
                policy(s, name, section, &format!("hostname: {name}.pod.test, {CA}"));
            }
            s.assert_conditions("BackendTLSPolicy z /ancestors/0", &[Accepted.is_true()]);
            s.assert_conditions(
                &format!("BackendTLSPolicy {older} /ancestors/0"),
                &[Accepted.is_true()],
            );
            s.assert_conditions(
                &format!("BackendTLSPolicy {newer} /ancestors/0"),
                &[Accepted.is_false().because("Conflicted")],
            );
            assert_eq!(s.get("g:80", "/"), served_over_tls(&format!("{older}.pod.test")));
        }
    });
}

#[test]
fn a_gateway_shows_its_certificate_to_backends() {
    site(|s| {
        let issued = issue_certificate("gateway");
        s.w.cluster.secret(
            "own",
            &[("tls.crt", &issued.certificate), ("tls.key", &issued.key)],
        );
        s.w.cluster.secret("junk", &[("tls.crt", "x")]);
        serve(s, Some(&issued.authority));
        policy(s, "p", "", &format!("hostname: x.pod.test, {CA}"));

        let valid = ResolvedRefs.is_true();
        let invalid = ResolvedRefs.is_false().because("InvalidClientCertificateRef");
        let not_permitted = ResolvedRefs.is_false().because("RefNotPermitted");
        for (reference, resolved, is_own) in [
            ("name: own", valid, true),
            ("name: s", valid, false),
            ("name: none", invalid, false),
            ("name: junk", invalid, false),
            ("name: own, kind: Vault", invalid, false),
            ("name: own, group: a.test", invalid, false),
            ("name: own, namespace: team", not_permitted, false),
        ] {
            s.apply(
                "Gateway g",
                &format!("{HTTP}, tls: {{backend: {{clientCertificateRef: {{{reference}}}}}}}"),
            );

            let expected = if is_own {
                served_over_tls("x.pod.test")
            } else {
                Status(502)
            };
            s.assert_conditions("Gateway g", &[Accepted.is_true().because("Accepted"), resolved]);
            assert_eq!(s.get("g:80", "/"), expected, "{reference}");

            let is_needed =
                s.w.cluster
                    .view
                    .secrets_needed()
                    .any(|needed| needed == key("own"));
            assert_eq!(is_needed, is_own, "{reference}");
        }
    });
}
