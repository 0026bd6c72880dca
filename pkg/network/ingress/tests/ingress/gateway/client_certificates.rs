//! `spec.tls.frontend`: which clients the HTTPS listeners of a Gateway accept.

use super::condition::ConditionType::{Accepted, InsecureFrontendValidationMode, Programmed, ResolvedRefs};
use super::site::{READY, Site, site};
use crate::outcome::Outcome::{NoResponse, Status};
use crate::outcome::{Outcome, served_by};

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
    s.apply(
        "Gateway g",
        &format!(
            "{LISTENERS},
             tls: {{frontend: {{default: {default}, perPort: [{{port: 8443, tls: {of_8443}}}]}}}}"
        ),
    );
    s.apply("HTTPRoute r", "rules: [{backendRefs: [{name: a, port: 80}]}]");
}

/// The curl options of two clients with certificates from different CAs.
struct Clients {
    ann: [String; 4],
    bob: [String; 4],
}

/// What each client gets at one port.
#[derive(Debug, PartialEq)]
struct Outcomes {
    ann: Outcome,
    bob: Outcome,
    anonymous: Outcome,
}

impl Clients {
    fn new(s: &mut Site<'_>) -> Self {
        Self {
            ann: s.certificate("ann", "ann"),
            bob: s.certificate("bob", "bob"),
        }
    }

    fn get(&self, s: &Site<'_>, target: &str) -> Outcomes {
        Outcomes {
            ann: s.https(target, "w.test", &self.ann.each_ref().map(String::as_str)),
            bob: s.https(target, "w.test", &self.bob.each_ref().map(String::as_str)),
            anonymous: s.https(target, "w.test", &[]),
        }
    }
}

fn all_get(outcome: Outcome) -> Outcomes {
    Outcomes {
        ann: outcome.clone(),
        bob: outcome.clone(),
        anonymous: outcome,
    }
}

/// Only ann is served, and the others get `rejection`.
fn only_ann(rejection: Outcome) -> Outcomes {
    Outcomes {
        ann: served_by("a"),
        ..all_get(rejection)
    }
}

fn only_bob(rejection: Outcome) -> Outcomes {
    Outcomes {
        bob: served_by("a"),
        ..all_get(rejection)
    }
}

const ANN: &str = "kind: ConfigMap, name: ann";
const BOB: &str = "kind: ConfigMap, name: bob";

#[test]
fn each_port_accepts_the_clients_of_its_authorities() {
    site(|s| {
        let clients = Clients::new(s);
        serve(
            s,
            &validation(&[ANN], "AllowValidOnly"),
            &validation(&[BOB], "AllowValidOnly"),
        );
        assert_eq!(clients.get(s, "g:443"), only_ann(NoResponse));
        assert_eq!(clients.get(s, "g:8443"), only_bob(NoResponse));

        let ann = clients.ann.each_ref().map(String::as_str);
        let seen = s.curl(
            "g:443",
            &[
                &ann[..],
                &["-H", "ssl-client-subject-dn: CN=root", "https://w.test/"],
            ]
            .concat(),
        );
        assert!(seen.contains("\nssl-client-subject-dn: CN=ann\n"), "{seen}");
        assert!(!seen.contains("root"), "{seen}");

        serve(s, &validation(&[ANN, BOB], "AllowValidOnly"), "{}");
        let ann_and_bob = Outcomes {
            anonymous: NoResponse,
            ..all_get(served_by("a"))
        };
        assert_eq!(clients.get(s, "g:443"), ann_and_bob);
        assert_eq!(clients.get(s, "g:8443"), all_get(served_by("a")));

        // Ingresses may share the port of the nodes, so that requests are rejected there instead of
        // handshakes.
        s.has_pool = false;
        serve(
            s,
            &validation(&[ANN], "AllowValidOnly"),
            &validation(&[BOB], "AllowValidOnly"),
        );
        assert_eq!(clients.get(s, "g:443"), only_ann(Status(400)));
        assert_eq!(clients.get(s, "g:8443"), only_bob(NoResponse));
    });
}

#[test]
fn the_insecure_fallback_lets_all_clients_pass_and_is_reported() {
    site(|s| {
        let clients = Clients::new(s);
        serve(
            s,
            &validation(&[ANN], "AllowInsecureFallback"),
            &validation(&[BOB], "AllowInsecureFallback"),
        );
        s.assert_conditions(
            "Gateway g",
            &[InsecureFrontendValidationMode
                .is_true()
                .because("ConfigurationChanged")],
        );
        assert_eq!(clients.get(s, "g:443"), all_get(served_by("a")));
        assert_eq!(clients.get(s, "g:8443"), all_get(served_by("a")));

        let seen = s.curl("g:443", &["-H", "ssl-client-verify: SUCCESS", "https://w.test/"]);
        assert!(seen.contains("\nssl-client-verify: NONE\n"), "{seen}");
    });
}

#[test]
fn invalid_authorities_close_their_own_listeners_alone() {
    site(|s| {
        let clients = Clients::new(s);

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
                &[
                    Accepted.is_false().because("NoValidCACertificate"),
                    Programmed.is_false(),
                    ResolvedRefs.is_false().because(reason),
                ],
            );
            s.assert_conditions(
                "Gateway g /listeners/2",
                &[
                    Accepted.is_true(),
                    Programmed.is_true(),
                    ResolvedRefs.is_false().because(reason),
                ],
            );

            assert_eq!(s.get("g:80", "/"), served_by("a"));
            assert_eq!(clients.get(s, "g:443"), all_get(NoResponse));
            assert_eq!(clients.get(s, "g:8443"), only_bob(NoResponse));
        }
    });
}
