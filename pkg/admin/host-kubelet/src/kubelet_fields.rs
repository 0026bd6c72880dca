//! The fields of `kubelet.config.k8s.io/v1beta1` KubeletConfiguration in Kubernetes 1.36. The kubelet ignores
//! an unknown field, and exits if one has the wrong type.

use crate::schema::Type::{self, Boolean, Duration, Fields, Int32, Int64, List, Map, Number, Scalar, Text};

pub(crate) const KUBELET_CONFIGURATION: Type = Fields(&[
    ("address", Text),
    ("allowedUnsafeSysctls", List(&Text)),
    ("apiVersion", Text),
    ("authentication", AUTHENTICATION),
    ("authorization", AUTHORIZATION),
    ("cgroupDriver", Text),
    ("cgroupRoot", Text),
    ("cgroupsPerQOS", Boolean),
    ("clusterDNS", List(&Text)),
    ("clusterDomain", Text),
    ("configMapAndSecretChangeDetectionStrategy", Text),
    ("containerLogMaxFiles", Int32),
    ("containerLogMaxSize", Text),
    ("containerLogMaxWorkers", Int32),
    ("containerLogMonitorInterval", Duration),
    ("containerRuntimeEndpoint", Text),
    ("contentType", Text),
    ("cpuCFSQuota", Boolean),
    ("cpuCFSQuotaPeriod", Duration),
    ("cpuManagerPolicy", Text),
    ("cpuManagerPolicyOptions", Map(&Text)),
    ("cpuManagerReconcilePeriod", Duration),
    (
        "crashLoopBackOff",
        Fields(&[("maxContainerRestartPeriod", Duration)]),
    ),
    ("enableContentionProfiling", Boolean),
    ("enableControllerAttachDetach", Boolean),
    ("enableDebugFlagsHandler", Boolean),
    ("enableDebuggingHandlers", Boolean),
    ("enableProfilingHandler", Boolean),
    ("enableServer", Boolean),
    ("enableSystemLogHandler", Boolean),
    ("enableSystemLogQuery", Boolean),
    ("enforceNodeAllocatable", List(&Text)),
    ("eventBurst", Int32),
    ("eventRecordQPS", Int32),
    ("evictionHard", Map(&Text)),
    ("evictionMaxPodGracePeriod", Int32),
    ("evictionMinimumReclaim", Map(&Text)),
    ("evictionPressureTransitionPeriod", Duration),
    ("evictionSoft", Map(&Text)),
    ("evictionSoftGracePeriod", Map(&Text)),
    ("failCgroupV1", Boolean),
    ("failSwapOn", Boolean),
    ("featureGates", Map(&Boolean)),
    ("fileCheckFrequency", Duration),
    ("hairpinMode", Text),
    ("healthzBindAddress", Text),
    ("healthzPort", Int32),
    ("httpCheckFrequency", Duration),
    ("imageGCHighThresholdPercent", Int32),
    ("imageGCLowThresholdPercent", Int32),
    ("imageMaximumGCAge", Duration),
    ("imageMinimumGCAge", Duration),
    ("imagePullCredentialsVerificationPolicy", Text),
    ("imageServiceEndpoint", Text),
    ("iptablesDropBit", Int32),
    ("iptablesMasqueradeBit", Int32),
    ("kernelMemcgNotification", Boolean),
    ("kind", Text),
    ("kubeAPIBurst", Int32),
    ("kubeAPIQPS", Int32),
    ("kubeletCgroups", Text),
    ("kubeReserved", Map(&Text)),
    ("kubeReservedCgroup", Text),
    ("localStorageCapacityIsolation", Boolean),
    ("logging", LOGGING),
    ("makeIPTablesUtilChains", Boolean),
    ("maxOpenFiles", Int64),
    ("maxParallelImagePulls", Int32),
    ("maxPods", Int32),
    ("memoryManagerPolicy", Text),
    ("memoryReservationPolicy", Text),
    ("memorySwap", Fields(&[("swapBehavior", Text)])),
    ("memoryThrottlingFactor", Number),
    ("mergeDefaultEvictionSettings", Boolean),
    ("nodeLeaseDurationSeconds", Int32),
    ("nodeStatusMaxImages", Int32),
    ("nodeStatusReportFrequency", Duration),
    ("nodeStatusUpdateFrequency", Duration),
    ("oomScoreAdj", Int32),
    ("podCIDR", Text),
    ("podLogsDir", Text),
    ("podPidsLimit", Int64),
    ("podsPerCore", Int32),
    ("port", Int32),
    ("preloadedImagesVerificationAllowlist", List(&Text)),
    ("protectKernelDefaults", Boolean),
    ("providerID", Text),
    ("qosReserved", Map(&Text)),
    ("readOnlyPort", Int32),
    ("registerNode", Boolean),
    ("registerWithTaints", List(&TAINT)),
    ("registryBurst", Int32),
    ("registryPullQPS", Int32),
    ("reservedMemory", List(&MEMORY_RESERVATION)),
    ("reservedSystemCPUs", Text),
    ("resolvConf", Text),
    ("rotateCertificates", Boolean),
    ("runOnce", Boolean),
    ("runtimeRequestTimeout", Duration),
    ("seccompDefault", Boolean),
    ("serializeImagePulls", Boolean),
    ("serverTLSBootstrap", Boolean),
    ("showHiddenMetricsForVersion", Text),
    ("shutdownGracePeriod", Duration),
    ("shutdownGracePeriodByPodPriority", List(&SHUTDOWN_PERIOD)),
    ("shutdownGracePeriodCriticalPods", Duration),
    ("singleProcessOOMKill", Boolean),
    ("staticPodPath", Text),
    ("staticPodURL", Text),
    ("staticPodURLHeader", Map(&List(&Text))),
    ("streamingConnectionIdleTimeout", Duration),
    ("syncFrequency", Duration),
    ("systemCgroups", Text),
    ("systemReserved", Map(&Text)),
    ("systemReservedCgroup", Text),
    ("tlsCertFile", Text),
    ("tlsCipherSuites", List(&Text)),
    ("tlsCurvePreferences", List(&Int32)),
    ("tlsMinVersion", Text),
    ("tlsPrivateKeyFile", Text),
    ("topologyManagerPolicy", Text),
    ("topologyManagerPolicyOptions", Map(&Text)),
    ("topologyManagerScope", Text),
    ("tracing", TRACING),
    ("userNamespaces", Fields(&[("idsPerPod", Int64)])),
    ("volumePluginDir", Text),
    ("volumeStatsAggPeriod", Duration),
]);

const AUTHENTICATION: Type = Fields(&[
    ("anonymous", Fields(&[("enabled", Boolean)])),
    ("webhook", Fields(&[("cacheTTL", Duration), ("enabled", Boolean)])),
    ("x509", Fields(&[("clientCAFile", Text)])),
]);
const AUTHORIZATION: Type = Fields(&[
    ("mode", Text),
    (
        "webhook",
        Fields(&[
            ("cacheAuthorizedTTL", Duration),
            ("cacheUnauthorizedTTL", Duration),
        ]),
    ),
]);
const LOGGING: Type = Fields(&[
    ("flushFrequency", Scalar),
    ("format", Text),
    ("options", Fields(&[("json", LOG_OPTIONS), ("text", LOG_OPTIONS)])),
    ("verbosity", Int32),
    (
        "vmodule",
        List(&Fields(&[("filePattern", Text), ("verbosity", Int32)])),
    ),
]);
const LOG_OPTIONS: Type = Fields(&[("infoBufferSize", Scalar), ("splitStream", Boolean)]);
const MEMORY_RESERVATION: Type = Fields(&[("limits", Map(&Scalar)), ("numaNode", Int32)]);
const SHUTDOWN_PERIOD: Type = Fields(&[("priority", Int32), ("shutdownGracePeriodSeconds", Int64)]);
const TAINT: Type = Fields(&[
    ("effect", Text),
    ("key", Text),
    ("timeAdded", Text),
    ("value", Text),
]);
const TRACING: Type = Fields(&[("endpoint", Text), ("samplingRatePerMillion", Int32)]);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wrong_types_and_unknown_fields_are_reported_with_a_remedy() {
        let settings = json!({
            "authentication": {"webhook": {"enable": true}},
            "evictionHard": {"memory.available": "200Mi"},
            "failSwapOn": null,
            "kubeReserved": {"cpu": 1},
            "maxPods": "200",
            "maxpods": 200,
            "podsPerCore": 2_147_483_648_u32,
            "registerWithTaints": [{"key": "a", "colour": "b"}],
            "syncFrequency": 60,
            "unheardOf": 1,
        });

        let found: Vec<String> = KUBELET_CONFIGURATION
            .check(&settings)
            .iter()
            .map(ToString::to_string)
            .collect();

        let expected = [
            "unknown field authentication.webhook.enable: did you mean enabled?",
            "kubeReserved.cpu must be a string: put it in quotes",
            "maxPods must be a whole number up to 2147483647, without quotes",
            "unknown field maxpods: did you mean maxPods?",
            "podsPerCore must be a whole number up to 2147483647, without quotes",
            "unknown field registerWithTaints[0].colour: use one of effect, key, timeAdded, value",
            "syncFrequency must be a duration with a unit of h, m, s or ms, such as 1m30s",
            "unknown field unheardOf: remove it, or check its indentation",
        ];
        assert_eq!(found, expected);
    }
}
