//! `spec.tls.frontend`: which clients the HTTPS listeners of a Gateway accept.

use super::site::{READY, Site, site};

const LISTENERS: &str = "listeners: [{name: http, port: 80, protocol: HTTP},
    {name: one, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: s}]}},
    {name: two, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: s}]}}]";

fn validation(authorities: &[&str], mode: &str) -> String {
    let authorities: Vec<String> = authorities
        .iter()
        .map(|rest| format!("{{group: '', {rest}}}"))
        .collect();
    format!(
        "{{validation: {{mode: {mode}, caCertificateRefs: [{}]}}}}",
        authorities.join(", ")
    )
}

fn serve(s: &mut Site<'_>, default: &str, of_8443: &str) {
    s.apply("Gateway g", &format!("{LISTENERS}, tls: {{frontend: {{default: {default}, perPort: [{{port: 8443, tls: {of_8443}}}]}}}}"));
    s.apply("HTTPRoute r", "rules: [{->a}]");
}

/// The outcomes for ann, bob and a client without a certificate.
fn clients(s: &Site<'_>, at: &str, options: &[[String; 4]; 2]) -> String {
    let [ann, bob] = options
        .each_ref()
        .map(|options| options.each_ref().map(String::as_str));
    [&ann[..], &bob, &[]]
        .map(|options| s.https(at, "w.test", options))
        .join(" ")
}

fn certificates(s: &mut Site<'_>) -> [[String; 4]; 2] {
    ["ann", "bob"].map(|name| s.certificate(name, name))
}

const ANN: &str = "kind: ConfigMap, name: ann";
const BOB: &str = "kind: ConfigMap, name: bob";

#[test]
fn each_port_accepts_the_clients_of_its_authorities() {
    site(|s| {
        let options = certificates(s);
        serve(
            s,
            &validation(&[ANN], "AllowValidOnly"),
            &validation(&[BOB], "AllowValidOnly"),
        );
        assert_eq!(clients(s, "g:443", &options), "a refused refused");
        assert_eq!(clients(s, "g:8443", &options), "refused a refused");

        let ann = options[0].each_ref().map(String::as_str);
        let seen = s.curl(
            "g:443",
            &[
                &ann[..],
                &["-H", "ssl-client-subject-dn: CN=root", "https://w.test/"],
            ]
            .concat(),
        );
        assert!(
            seen.contains("\nssl-client-subject-dn: CN=ann\n") && !seen.contains("root"),
            "{seen}"
        );

        serve(s, &validation(&[ANN, BOB], "AllowValidOnly"), "{}");
        assert_eq!(
            [clients(s, "g:443", &options), clients(s, "g:8443", &options)],
            ["a a refused", "a a a"]
        );

        // Ingresses may share the port of the nodes, so that requests are rejected there instead of
        // handshakes.
        s.has_pool = false;
        serve(
            s,
            &validation(&[ANN], "AllowValidOnly"),
            &validation(&[BOB], "AllowValidOnly"),
        );
        assert_eq!(
            [clients(s, "g:443", &options), clients(s, "g:8443", &options)],
            ["a 400 400", "refused a refused"]
        );
    });
}

#[test]
fn the_insecure_fallback_lets_all_clients_pass_and_is_reported() {
    site(|s| {
        let options = certificates(s);
        serve(
            s,
            &validation(&[ANN], "AllowInsecureFallback"),
            &validation(&[BOB], "AllowInsecureFallback"),
        );
        s.assert_conditions(
            "Gateway g",
            "InsecureFrontendValidationMode=True:ConfigurationChanged",
        );
        assert_eq!(
            [clients(s, "g:443", &options), clients(s, "g:8443", &options)],
            ["a a a", "a a a"]
        );

        let seen = s.curl("g:443", &["-H", "ssl-client-verify: SUCCESS", "https://w.test/"]);
        assert!(seen.contains("\nssl-client-verify: NONE\n"), "{seen}");
    });
}

#[test]
fn invalid_authorities_close_their_own_listeners_alone() {
    site(|s| {
        let options = certificates(s);
        for (authority, reason) in [
            ("kind: ConfigMap, name: none", "InvalidCACertificateRef"),
            ("kind: Secret, name: ann", "InvalidCACertificateKind"),
            ("kind: ConfigMap, name: ann, namespace: team", "RefNotPermitted"),
        ] {
            serve(
                s,
                &validation(&[authority], "AllowValidOnly"),
                &validation(&[authority, BOB], "AllowValidOnly"),
            );
            s.assert_conditions("Gateway g /listeners/0", READY);
            s.assert_conditions(
                "Gateway g /listeners/1",
                &format!("Accepted=False:NoValidCACertificate Programmed=False ResolvedRefs=False:{reason}"),
            );
            s.assert_conditions(
                "Gateway g /listeners/2",
                &format!("Accepted=True Programmed=True ResolvedRefs=False:{reason}"),
            );
            assert_eq!(s.get("g:80", "/"), "a");
            assert_eq!(
                [clients(s, "g:443", &options), clients(s, "g:8443", &options)],
                ["refused refused refused", "refused a refused"]
            );
        }
    });
}
