//! `status.supportedFeatures` of the GatewayClass.

use serde_json::{Value, json};
use svcnet_model::read::gateway::Status;

const RETRY: &str = "HTTPRouteRetry";
/// The features that need the experimental channel's HTTPRoutes, which their field `retry` identifies.
const EXPERIMENTAL_FEATURES: [&str; 7] = [
    "HTTPRouteExternalAuth",
    "HTTPRouteExternalAuthForwardBody",
    "HTTPRouteExternalAuthGRPC",
    "HTTPRouteExternalAuthHTTP",
    RETRY,
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
];

/// All features of Gateway API 1.6 except the mesh features, named as in its conformance tests. The API
/// requires them to be sorted.
const FEATURES: [&str; 52] = [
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
    "HTTPRouteExternalAuth",
    "HTTPRouteExternalAuthForwardBody",
    "HTTPRouteExternalAuthGRPC",
    "HTTPRouteExternalAuthHTTP",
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
pub(super) fn supported(has_retry: Option<bool>, current: Status<'_>) -> Vec<Value> {
    let has_retry = has_retry.unwrap_or_else(|| current.supported_features().any(|name| name == RETRY));
    FEATURES
        .iter()
        .filter(|name| has_retry || !EXPERIMENTAL_FEATURES.contains(name))
        .map(|name| json!({"name": name}))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn supported_after(has_retry: Option<bool>, current: &[Value]) -> Vec<Value> {
        supported(has_retry, Status::new(&json!({"supportedFeatures": current})))
    }

    #[test]
    fn retries_are_claimed_only_if_the_api_has_their_field() {
        let all = supported_after(Some(true), &[]);
        let standard = supported_after(Some(false), &all);
        assert_eq!(all.len(), FEATURES.len());
        assert_eq!(standard.len(), FEATURES.len() - EXPERIMENTAL_FEATURES.len());
        assert_eq!(supported_after(None, &all), all);
        assert_eq!(supported_after(None, &[]), standard);
    }
}
