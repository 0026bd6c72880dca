//! Formats errors for users.

use std::error::Error;

use hyper_util::client::legacy;

use crate::client::causes::causes;
use crate::client::tls_reason::refused_certificate;
use crate::client::transport::ConnectFailed;

/// hyper-util has one opaque type for this error and for those that are worth printing, such as `dns error`.
/// Only the text distinguishes them.
const TCP_CONNECT_ERROR: &str = "tcp connect error";
/// kube prints the names of these variants of its error before their cause.
const KUBE_VARIANT_PREFIXES: [&str; 2] = ["ServiceError: ", "HyperError: "];

/// An error and its causes on one line, without redundant causes.
///
/// Rejected certificates have their own text, with the remedy.
pub fn reason(error: &(dyn Error + 'static)) -> String {
    if let Some(text) = refused_certificate(error) {
        return text;
    }

    let mut text = short(error.to_string());
    for cause in causes(error) {
        // Four layers report "connect" before one has the actual reason.
        if cause
            .downcast_ref::<legacy::Error>()
            .is_some_and(legacy::Error::is_connect)
            || cause.is::<ConnectFailed>()
        {
            text = "cannot connect".to_string();
            continue;
        }

        let cause = short(cause.to_string());
        if cause != TCP_CONNECT_ERROR && !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }

    text
}

/// Removes the details that kube and rustls add for developers: the names of error variants, the API's whole
/// response after its message, and links to documentation.
///
/// This works on text, because a wrapping error may include the message of its source in its own.
pub fn short(mut text: String) -> String {
    for prefix in KUBE_VARIANT_PREFIXES {
        text = text.replace(prefix, "");
    }
    if let Some((before, response)) = text.split_once("ApiError: ") {
        let message = response.split(" (Status {").next().unwrap_or_default();
        text = format!("{before}{message}");
    }
    if let Some(link) = text.find(": https://docs.rs/") {
        text.truncate(link);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io;

    use hyper::client::conn::http1;
    use hyper_util::rt::TokioIo;
    use kube::core::Status;
    use kube::runtime::watcher;
    use rustls::CertificateError;

    use super::*;

    #[test]
    fn a_certificate_that_is_not_valid_yet_points_to_the_clock() {
        let early = rustls::Error::InvalidCertificate(CertificateError::NotValidYet);
        let wrapped = io::Error::new(io::ErrorKind::InvalidData, early);
        let text = reason(&wrapped);
        assert!(text.starts_with("this host's clock says 20"), "{text}");
        assert!(text.ends_with("set the clock"), "{text}");
        assert_eq!(reason(&wrapped), text);
    }

    #[test]
    fn a_certificate_for_other_names_points_to_the_flag_that_adds_one() {
        let refused = rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            expected: "api.example".try_into().unwrap(),
            presented: vec!["n1".to_string()],
        });
        let text = reason(&io::Error::new(io::ErrorKind::InvalidData, refused));
        assert!(text.contains("--tls-san api.example"), "{text}");
    }

    #[tokio::test]
    async fn refused_connections_have_a_short_text() {
        let config = kube::Config::new("http://127.0.0.1:9".parse().unwrap());
        let client = kube::Client::try_from(config).unwrap();
        let error = client.apiserver_version().await.unwrap_err();
        assert_eq!(
            reason(&error),
            "cannot connect: Connection refused (os error 111)"
        );
    }

    #[test]
    fn errors_of_the_transport_are_their_cause() {
        let error = kube::Error::Service(Box::new(io::Error::other("connection reset")));
        assert_eq!(reason(&error), "connection reset");

        // This error includes the message of its source in its own.
        let wrapped = watcher::Error::InitialListFailed(error);
        assert_eq!(
            reason(&wrapped),
            "failed to perform initial object list: connection reset"
        );
    }

    #[tokio::test]
    async fn errors_of_http_are_their_cause() {
        let (stream, _server) = tokio::io::duplex(64);
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        drop(connection);

        let request = http::Request::new(String::new());
        let cause = sender.send_request(request).await.unwrap_err();
        let expected = reason(&cause);

        assert_eq!(reason(&kube::Error::HyperError(cause)), expected);
    }

    #[test]
    fn answers_of_the_api_are_their_message() {
        let status = Status {
            message: "namespaces \"shop\" not found".to_string(),
            reason: "NotFound".to_string(),
            code: 404,
            ..Status::default()
        };
        let error = kube::Error::Api(Box::new(status));
        assert_eq!(reason(&error), "namespaces \"shop\" not found: NotFound");
    }

    #[test]
    fn causes_appear_once() {
        let refused = io::Error::new(io::ErrorKind::ConnectionRefused, "refused");
        assert_eq!(reason(&refused), "refused");
    }
}
