//! The error for a body that cannot be decoded as its kind.

use crate::error::ApiError;
use crate::kind::Kind;

/// `Service in version "v1" cannot be handled as a Service: …`, with the errors of [`Check`](super::Check) or
/// of the parser.
pub fn encode_error(kind: &Kind, detail: &str) -> ApiError {
    let Kind { kind, version, .. } = kind;
    ApiError::bad_request(format!(
        "{kind} in version \"{version}\" cannot be handled as a {kind}: {detail}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::by_kind;

    #[test]
    fn errors_name_kind_and_version() {
        let error = encode_error(
            by_kind("v1", "Service").unwrap(),
            "strict decoding error: unknown field \"x\"",
        );

        assert_eq!(
            error.to_string(),
            "Service in version \"v1\" cannot be handled as a Service: strict decoding error: unknown \
             field \"x\""
        );
    }
}
