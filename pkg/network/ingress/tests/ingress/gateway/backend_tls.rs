//! BackendTLSPolicies, and the certificate that a Gateway shows to backends.

use super::site::{HTTP, Site, key, site, tls_pod};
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
    s.apply("HTTPRoute r", "rules: [{->c}]");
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
            (format!("hostname: other.test, {CA}"), "502"),
            (
                "hostname: x.pod.test, caCertificateRefs: [{group: '', kind: ConfigMap, name: s}]"
                    .to_string(),
                "502",
            ),
            (
                "hostname: x.pod.test, wellKnownCACertificates: System".to_string(),
                "502",
            ),
            (format!("hostname: x.pod.test, {CA}"), "tls:x.pod.test"),
        ] {
            policy(s, "p", "", &validation);
            s.assert_conditions(
                "BackendTLSPolicy p /ancestors/0",
                "Accepted=True:Accepted ResolvedRefs=True",
            );
            assert_eq!(s.get("g:80", "/"), expected, "{validation}");
        }

        let tls = "port: 443, tls: {certificateRefs: [{name: s}]}";
        s.apply("Gateway g", &format!("listeners: [{{name: web, hostname: w.test, protocol: HTTPS, {tls}}}, {{name: raw, protocol: TLS, {tls}}}]"));
        s.apply("TLSRoute r", "hostnames: [v.test], rules: [{->c}]");
        assert_eq!(
            ["w.test", "v.test"].map(|name| s.https("g:443", name, &[])),
            ["tls:x.pod.test"; 2]
        );

        s.w.cluster
            .config_map("default/ca", &[("ca.crt", &issue_certificate("x").authority)]);
        s.reconcile();
        assert_eq!(
            s.https("g:443", "w.test", &[]),
            "502",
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
                "tls:sni.test",
            ),
            ("sni.test", "{type: URI, uri: 'spiffe://test/c'}", "tls:sni.test"),
            (
                "sni.test",
                "{type: URI, uri: 'spiffe://test/d'}, {type: Hostname, hostname: '*.pod.test'}",
                "tls:sni.test",
            ),
            ("x.pod.test", "{type: Hostname, hostname: x.y.pod.test}", "502"),
            ("x.pod.test", "{type: URI, uri: 'spiffe://test/d'}", "502"),
        ] {
            policy(
                s,
                "p",
                "",
                &format!("hostname: {hostname}, subjectAltNames: [{names}], {CA}"),
            );
            s.assert_conditions("BackendTLSPolicy p /ancestors/0", "Accepted=True");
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
                &format!("Accepted=False:NoValidCACertificate ResolvedRefs=False:{reason}"),
            );
            assert_eq!(s.get("g:80", "/"), "500");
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
            s.assert_conditions("BackendTLSPolicy z /ancestors/0", "Accepted=True");
            s.assert_conditions(&format!("BackendTLSPolicy {older} /ancestors/0"), "Accepted=True");
            s.assert_conditions(
                &format!("BackendTLSPolicy {newer} /ancestors/0"),
                "Accepted=False:Conflicted",
            );
            assert_eq!(s.get("g:80", "/"), format!("tls:{older}.pod.test"));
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

        for (reference, resolved, expected) in [
            ("name: own", "True", "tls:x.pod.test"),
            ("name: s", "True", "502"),
            ("name: none", "False:InvalidClientCertificateRef", "502"),
            ("name: junk", "False:InvalidClientCertificateRef", "502"),
            (
                "name: own, kind: Vault",
                "False:InvalidClientCertificateRef",
                "502",
            ),
            (
                "name: own, group: a.test",
                "False:InvalidClientCertificateRef",
                "502",
            ),
            ("name: own, namespace: team", "False:RefNotPermitted", "502"),
        ] {
            s.apply(
                "Gateway g",
                &format!("{HTTP}, tls: {{backend: {{clientCertificateRef: {{{reference}}}}}}}"),
            );
            s.assert_conditions(
                "Gateway g",
                &format!("Accepted=True:Accepted ResolvedRefs={resolved}"),
            );
            assert_eq!(s.get("g:80", "/"), expected, "{reference}");
            assert_eq!(
                s.w.cluster
                    .view
                    .secrets_needed()
                    .any(|needed| needed == key("own")),
                reference == "name: own"
            );
        }
    });
}
