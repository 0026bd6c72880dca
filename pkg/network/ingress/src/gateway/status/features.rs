//! `status.supportedFeatures` of the GatewayClass.

use serde_json::{Value, json};
use svcnet_model::Fields as _;

/// The prefix of the features that need the experimental field `retry` of HTTPRoutes.
const RETRY: &str = "HTTPRouteRetry";

/// All features of Gateway API 1.6 except the mesh features, named as in its conformance tests. The API
/// requires them to be sorted.
const FEATURES: [&str; 48] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

/// The features that work with this API server. While support for `retry` is unknown, `current` decides.
pub(super) fn supported(has_retry: Option<bool>, current: &[Value]) -> Vec<Value> {
    let has_retry = has_retry.unwrap_or_else(|| current.iter().any(|feature| feature.text("name") == RETRY));
    FEATURES
        .iter()
        .filter(|name| has_retry || !name.starts_with(RETRY))
        .map(|name| json!({"name": name}))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_claimed_only_if_the_api_has_their_field() {
        let all = supported(Some(true), &[]);
        let standard = supported(Some(false), &all);
        assert_eq!(all.len(), FEATURES.len());
        assert_eq!(standard.len(), FEATURES.len() - 3);
        assert_eq!(supported(None, &all), all);
        assert_eq!(supported(None, &[]), standard);
    }
}
