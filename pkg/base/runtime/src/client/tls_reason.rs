//! Explains why a client or a server rejects the other's certificate, with the remedy.

use std::error;

use jiff::Timestamp;
use rustls::{AlertDescription, CertificateError, Error};

use crate::client::causes::tls_error;
use crate::client::clock;

/// Returns instructions for rejoining a node whose certificate is rejected. `node` may be a placeholder.
pub fn rejoin_instructions(node: &str) -> String {
    format!(
        "create a token on the server (svcnet token create --role join --node {node}) and start the agent \
         with it (--token-file)"
    )
}

/// Why one side rejects the other's certificate, if an error or one of its causes is about that.
pub fn refused_certificate(error: &(dyn error::Error + 'static)) -> Option<String> {
    tls_error(error).and_then(tls_reason)
}

/// Whether the server has rejected this client's certificate because it has expired by the server's clock.
pub fn is_refused_as_expired(error: &(dyn error::Error + 'static)) -> bool {
    matches!(
        tls_error(error),
        Some(Error::AlertReceived(AlertDescription::CertificateExpired))
    )
}

/// Explains a TLS error, identically for repeated attempts. Returns `None` if the error's own message is
/// sufficient.
pub(crate) fn tls_reason(error: &Error) -> Option<String> {
    match error {
        Error::InvalidCertificate(reason) => server_rejection(reason),
        Error::AlertReceived(alert) => client_rejection(*alert),
        _ => None,
    }
}

/// Why this host rejects the server's certificate.
fn server_rejection(reason: &CertificateError) -> Option<String> {
    Some(match reason {
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            clock::clock_behind_message()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            let today = Timestamp::now().strftime("%Y-%m-%d");
            format!(
                "the server's certificate has expired (this host's clock says {today}): correct the clock, \
                    or restart svcnet on the server to renew the certificate"
            )
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            let name = expected.to_str();
            format!(
                "the server's certificate does not cover {name}: start the server with --tls-san {name}, \
                 or use another of its addresses"
            )
        }
        CertificateError::UnknownIssuer => format!(
            "the server's certificate is signed by the CA of another cluster: correct the server's address, \
                or, if the cluster was recreated, {}",
            rejoin_instructions("NAME")
        ),
        _ => return None,
    })
}

/// Why the server rejects this client's certificate.
fn client_rejection(alert: AlertDescription) -> Option<String> {
    let rejoin = rejoin_instructions("NAME");
    let reason = match alert {
        // After a clock step, a server refuses its own roles until it has replaced their certificates.
        AlertDescription::CertificateExpired => format!(
            "has expired: check the server's clock. If it is correct and an agent stays refused, {rejoin}"
        ),
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            format!("is signed by the CA of another cluster: {rejoin}")
        }
        _ => return None,
    };
    Some(format!(
        "the server refuses the certificate of this client, which {reason}"
    ))
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::ServerName;

    use super::*;

    fn explain(error: impl Into<Error>) -> String {
        tls_reason(&error.into()).unwrap()
    }

    #[test]
    fn refused_certificates_have_a_remedy() {
        let expected = ServerName::try_from("172.30.0.77").unwrap();
        let other_name = CertificateError::NotValidForNameContext {
            expected,
            presented: Vec::new(),
        };
        assert_eq!(
            explain(other_name),
            "the server's certificate does not cover 172.30.0.77: start the server with --tls-san \
             172.30.0.77, or use another of its addresses"
        );

        assert!(explain(CertificateError::UnknownIssuer).contains("the CA of another cluster"));
        assert!(explain(CertificateError::Expired).contains("correct the clock"));
        assert!(explain(CertificateError::NotValidYet).ends_with("set the clock"));

        assert_eq!(
            explain(Error::AlertReceived(AlertDescription::CertificateExpired)),
            "the server refuses the certificate of this client, which has expired: check the server's \
             clock. If it is correct and an agent stays refused, create a token on the server (svcnet token \
             create --role join --node NAME) and start the agent with it (--token-file)"
        );
        assert_eq!(tls_reason(&Error::NoCertificatesPresented), None);
    }
}
