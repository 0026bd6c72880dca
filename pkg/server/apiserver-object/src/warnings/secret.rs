//! Warns if the key of a TLS Secret does not belong to its certificate (kubernetes,
//! pkg/registry/core/secret/strategy.go). The messages are those of Go's `tls.X509KeyPair`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustls::SignatureAlgorithm;
use rustls::crypto::ring::sign::any_supported_type;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer};
use serde_json::Value;
use svcnet_api::Fields as _;
use x509_parser::parse_x509_certificate;
use x509_parser::pem::Pem;

/// Public key algorithms by OID (RFC 3279, RFC 5480, RFC 8410).
const KEYS: [(&str, SignatureAlgorithm); 3] = [
    ("1.2.840.113549.1.1.1", SignatureAlgorithm::RSA),
    ("1.2.840.10045.2.1", SignatureAlgorithm::ECDSA),
    ("1.3.101.112", SignatureAlgorithm::ED25519),
];

pub(super) fn of_secret(secret: &Value, _is_new: bool) -> Vec<String> {
    if secret["type"] != "kubernetes.io/tls" {
        return Vec::new();
    }

    match key_pair_warning(&data(secret, "tls.crt"), &data(secret, "tls.key")) {
        Some(warning) => vec![warning],
        None => Vec::new(),
    }
}

fn data(secret: &Value, name: &str) -> Vec<u8> {
    STANDARD.decode(secret["data"].text(name)).unwrap_or_default()
}

fn is_key_label(label: &str) -> bool {
    label == "PRIVATE KEY" || label.ends_with(" PRIVATE KEY")
}

fn key_pair_warning(certificate: &[u8], key: &[u8]) -> Option<String> {
    let certificate = match first_block(certificate, |label| label == "CERTIFICATE") {
        Ok(der) => der,
        Err(labels) => return Some(no_certificate(&labels)),
    };
    let key = match first_block(key, is_key_label) {
        Ok(der) => der,
        Err(labels) => return Some(no_key(&labels)),
    };

    let Ok((_, certificate)) = parse_x509_certificate(&certificate) else {
        return Some("x509: malformed certificate".to_string());
    };

    // As in Go, the block's label does not matter.
    let forms = [
        PrivateKeyDer::Pkcs1(PrivatePkcs1KeyDer::from(key.as_slice())),
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.as_slice())),
        PrivateKeyDer::Sec1(PrivateSec1KeyDer::from(key.as_slice())),
    ];
    let Some(signing_key) = forms.iter().find_map(|form| any_supported_type(form).ok()) else {
        // Go may support a curve or key length that this library does not.
        if is_sequence(&key) {
            return None;
        }
        return Some("tls: failed to parse private key".to_string());
    };

    let public = &certificate.tbs_certificate.subject_pki;
    let oid = public.algorithm.algorithm.to_id_string();
    match KEYS.iter().find(|(known, _)| *known == oid) {
        None => Some("tls: unknown public key algorithm".to_string()),
        Some((_, algorithm)) if *algorithm != signing_key.algorithm() => {
            Some("tls: private key type does not match public key type".to_string())
        }
        Some(_)
            if signing_key
                .public_key()
                .is_some_and(|derived| derived.as_ref() != public.raw) =>
        {
            Some("tls: private key does not match public key".to_string())
        }
        Some(_) => None,
    }
}

/// The first block with a wanted label, or else the labels of all blocks.
fn first_block(pem: &[u8], is_wanted: impl Fn(&str) -> bool) -> Result<Vec<u8>, Vec<String>> {
    let mut labels = Vec::new();
    for block in Pem::iter_from_buffer(pem).flatten() {
        if is_wanted(&block.label) {
            return Ok(block.contents);
        }
        labels.push(block.label);
    }
    Err(labels)
}

fn no_certificate(labels: &[String]) -> String {
    match labels {
        [] => "tls: failed to find any PEM data in certificate input".to_string(),
        [only] if only.ends_with("PRIVATE KEY") => {
            "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM \
             inputs may have been switched"
                .to_string()
        }
        _ => format!(
            "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM blocks of \
             the following types: [{}]",
            labels.join(" ")
        ),
    }
}

fn no_key(labels: &[String]) -> String {
    match labels {
        [] => "tls: failed to find any PEM data in key input".to_string(),
        [only] if only == "CERTIFICATE" => {
            "tls: found a certificate rather than a key in the PEM for the private key".to_string()
        }
        _ => format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after skipping \
             PEM blocks of the following types: [{}]",
            labels.join(" ")
        ),
    }
}

/// Whether this is one DER sequence and nothing else, as any private key is.
fn is_sequence(der: &[u8]) -> bool {
    use x509_parser::der_parser::der::parse_der_sequence;
    parse_der_sequence(der).is_ok_and(|(rest, _)| rest.is_empty())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};
    use serde_json::json;

    use super::*;

    fn tls_warnings(certificate: &str, key: &str) -> Vec<String> {
        let data = json!({"tls.crt": STANDARD.encode(certificate), "tls.key": STANDARD.encode(key)});
        of_secret(&json!({"type": "kubernetes.io/tls", "data": data}), true)
    }

    #[test]
    fn the_key_must_belong_to_the_certificate() {
        let key_pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let other = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let ed25519 = KeyPair::generate_for(&PKCS_ED25519).unwrap();

        let certificate = CertificateParams::default().self_signed(&key_pair).unwrap().pem();
        let garbage = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
        let block = "-----BEGIN X-----\nAAAA\n-----END X-----\n";
        let key = key_pair.serialize_pem();

        assert!(tls_warnings(&certificate, &key).is_empty());

        for (certificate, key, expected) in [
            (
                certificate.as_str(),
                other.serialize_pem().as_str(),
                "tls: private key does not match public key",
            ),
            (
                &certificate,
                &ed25519.serialize_pem(),
                "tls: private key type does not match public key type",
            ),
            (&certificate, "", "tls: failed to find any PEM data in key input"),
            ("x", &key, "tls: failed to find any PEM data in certificate input"),
            (&certificate, garbage, "tls: failed to parse private key"),
            (
                &certificate,
                &certificate,
                "tls: found a certificate rather than a key in the PEM for the private key",
            ),
            (
                &key,
                &key,
                "tls: failed to find certificate PEM data in certificate input, but did find a private key; \
                 PEM inputs may have been switched",
            ),
            (
                block,
                &key,
                "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM \
                 blocks of the following types: [X]",
            ),
            (
                &certificate,
                block,
                "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after \
                 skipping PEM blocks of the following types: [X]",
            ),
        ] {
            assert_eq!(tls_warnings(certificate, key), [expected]);
        }

        let opaque = json!({"type": "Opaque", "data": {"tls.crt": "eA=="}});
        assert!(of_secret(&opaque, true).is_empty());
    }
}
