//! What a client gets for a request.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The name of the Service or pod that serves the request.
    Backend(String),
    Status(u16),
    Redirect {
        status: u16,
        location: String,
    },
    /// The connection or its TLS handshake fails.
    NoResponse,
}

pub(crate) fn served_by(name: &str) -> Outcome {
    Outcome::Backend(name.to_string())
}

pub(crate) fn redirect_to(status: u16, location: &str) -> Outcome {
    Outcome::Redirect {
        status,
        location: location.to_string(),
    }
}
