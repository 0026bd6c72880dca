//! Every kind of finding. Identifiers are stable: users alert on them. A test compares this list with
//! docs/findings.md.

use std::fmt;

use serde::Serialize;

/// Ordered by urgency, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Something does not work. Only errors fail `svcnet status`.
    Error,
    /// Traffic passes, but probably not as intended, or a check could not run.
    Warning,
    Note,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

/// Where the text and the older JSON fields of `svcnet status` list a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    /// The paragraph of `causes`.
    Cause,
    Node,
    /// Like `Node`, but the description of a host already contains it.
    Host,
    FormerNode,
    ServerToken,
    Service,
    Port,
    Route,
    LoadBalancer,
    NotAnnounced,
    Claim,
    Volume,
    Certificate,
    UndeclaredPort,
    WithoutEffect,
    Extension,
    Deletion,
    Feature,
    /// The problems that roles publish with a general identifier.
    Role,
    Datastore,
    Storage,
}

macro_rules! catalogue {
    ($($id:ident: $severity:ident, $section:ident, $title:literal, $remedy:literal;)*) => {
        /// The identifier of a finding.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[non_exhaustive]
        pub enum FindingId {
            $(#[doc = $title] $id,)*
        }

        const ENTRIES: &[Entry] = &[$(Entry {
            name: stringify!($id),
            severity: Severity::$severity,
            section: Section::$section,
            title: $title,
            remedy: $remedy,
        }),*];

        impl FindingId {
            pub const ALL: &[Self] = &[$(Self::$id),*];
        }
    };
}

struct Entry {
    name: &'static str,
    severity: Severity,
    section: Section,
    title: &'static str,
    /// The default remedy, for findings without a more specific one.
    remedy: &'static str,
}

// Append new findings: the discriminants of the released ones are public.
catalogue! {
    ApiUnreachable: Error, Host, "API server is unreachable",
        "check that a server is running, and that its port and the kubeconfig are correct; if its address \
         has changed, run `svcnet config set agent --server URL` on agents, and restart them";
    LinkDown: Error, Node, "Network interface is down", "bring the interface up, or check its cable";
    ForwardingDisabled: Error, Node, "IP forwarding is disabled", "enable forwarding";
    RoutingRuleConflict: Error, Node, "Routing rule breaks cluster traffic",
        "delete the rule, or exempt the cluster's networks";
    HostRouteConflict: Error, Node, "Host route breaks cluster traffic", "delete the route";
    HostRouteMissing: Error, Node, "No route to another node",
        "restore the route in the host's network configuration";
    ReversePathFilter: Error, Node, "Reverse path filter drops packets", "use loose reverse path filtering";
    FirewallDrop: Error, Host, "Firewall drops pod traffic", "accept the pod network in the firewall";
    ConflictingSoftware: Error, Host, "Other software breaks the pod network",
        "remove the other program's leftovers";
    NodeAddressConflict: Error, Host, "Nodes share an address", "give each node its own --node-ip";
    PodNetworkOverlap: Error, Host, "Pod network overlaps a host network", "choose another --cluster-cidr";
    OverlayRouteMissing: Error, Host, "No route to a node's pods",
        "correct the other node's address or pod CIDR";
    WireguardNoPath: Error, Host, "No WireGuard path to a node",
        "open the WireGuard UDP port between the nodes, or to a relay";
    NodePathBroken: Error, Node, "Nodes cannot exchange pod traffic", "check the network between the nodes";
    ProbeFailed: Error, Host, "Pods cannot reach Services or DNS", "check the agent's log on the node";
    PodNetworkNotReady: Error, Node, "Pod network is not ready",
        "run `svcnet status` with permission to query agents";
    AgentDown: Error, Node, "Agent does not respond",
        "start or restart svcnet on the node, and check its log";
    RoleNotReady: Error, Host, "Agent is not ready", "check the agent's log on the node";
    NodeNotReady: Error, Node, "Node is not ready",
        "check that the host is up, runs svcnet and reaches the API server";
    PodIpv6Unavailable: Error, Host, "Pods have no IPv6", "enable IPv6 on the node, or raise the MTU";
    WatchRefused: Error, Host, "Agent may not watch a resource",
        "grant the agent permission to list and watch it";
    ObjectUndecodable: Error, Host, "Agent cannot decode an object", "correct or delete the object";
    PodAddressesExhausted: Error, Host, "No free pod address",
        "delete pods on the node, or start new ones on another";
    ProxyOutOfSync: Error, Host, "Kernel differs from the proxy",
        "check the agent's log for the operations that the kernel rejects";
    DiskFull: Error, Host, "Disk is full", "free space in the data directory's file system";
    PodNetworkLost: Error, Host, "Pod has lost its network", "restart the pod";
    PodLinkDown: Error, Node, "Pod's interface is down", "restart the pod";
    AgentUnchecked: Warning, Node, "Agent was not queried",
        "run the command with permission to query agents, and check that they are running";
    HostRouteRejects: Warning, Node, "Host rejects part of its network",
        "delete the route, rule or neighbor entry if those hosts are clients";
    InterferingSoftware: Warning, Host, "Other software interferes", "remove the other program's leftovers";
    TrafficUnencrypted: Warning, Host, "Node traffic is not encrypted",
        "start all nodes with --overlay wireguard";
    PodCidrMismatch: Warning, Host, "Pod CIDR outside the cluster CIDR",
        "give all nodes the cluster's --cluster-cidr";
    ProxyModeFallback: Warning, Node, "Proxy runs in another mode",
        "load the kernel modules of the requested mode, or request the one in use";
    UdpClientsRefused: Warning, Host, "Proxy ran out of open files",
        "use nftables mode, or raise LimitNOFILE";
    FormerNode: Warning, FormerNode, "Node has been replaced", "delete the old Node";
    JoinTokenLeft: Note, Host, "Join token is still configured", "remove the token from the agent's settings";
    JoinedWithServerToken: Note, ServerToken, "Nodes joined with the server's token",
        "remove it from their settings, then run `svcnet token revoke server`";

    ServiceNoEndpoints: Error, Service, "Service has no ready endpoint",
        "check the Service's selector and its pods";
    ServicePortUnresolved: Error, Service, "Service port has no endpoint",
        "correct the port's name or targetPort";
    ServiceNotListening: Error, Service, "Nothing listens on the target port",
        "correct spec.ports[].targetPort";
    ExposedServiceDenied: Error, Service, "NetworkPolicy closes an exposed Service",
        "allow the clients in a NetworkPolicy";
    ServicePortClosed: Warning, Service, "A target port seems closed",
        "correct spec.ports[].targetPort, or remove the port";
    ServiceDenied: Warning, Service, "NetworkPolicy closes a Service", "allow the clients in a NetworkPolicy";
    PortNotDeclared: Warning, UndeclaredPort, "Target port is not declared", "check spec.ports[].targetPort";
    SettingWithoutEffect: Warning, WithoutEffect, "Setting has no effect", "correct or remove the setting";

    AddressPending: Error, Service, "No LoadBalancer address", "create an IPAddressPool with a free address";
    AddressInUse: Error, Service, "Another device has the address",
        "remove the address from the pool or from the device";
    AddressUnanswered: Error, Service, "No node answers for the address",
        "check the announcers' logs and the Service's Events";
    AnnouncerNotReady: Error, Service, "Announcing node is not ready", "repair the node";
    AddressOutsideNodeNetworks: Error, Service, "Address is in no node's network",
        "use a pool in the nodes' network";
    AddressNotAdvertised: Error, NotAnnounced, "Address is not advertised",
        "create an L2Advertisement or a BGPAdvertisement that selects the pool, the Service and a node";
    PoolInvalid: Error, LoadBalancer, "Address configuration is invalid", "correct the object";
    PoolOutsideNodeNetworks: Warning, LoadBalancer, "Pool is in no node's network",
        "use addresses of the nodes' network";
    PoolMisconfigured: Warning, LoadBalancer, "Pool is not used as written", "correct the object";
    AddressFamilyPending: Warning, LoadBalancer, "One address family is missing",
        "add addresses of that family to a pool";
    AddressRouted: Note, NotAnnounced, "Address must be routed",
        "route the address to a node, or advertise its pool with BGP";
    IngressOnNodeAddresses: Note, LoadBalancer, "Ingress uses the nodes' addresses",
        "create an IPAddressPool to get one address that fails over";

    IngressClassMissing: Error, Route, "IngressClass does not exist",
        "set spec.ingressClassName to an existing class";
    GatewayNotProgrammed: Error, Route, "Gateway is not served", "correct the Gateway";
    RouteNotAccepted: Error, Route, "Route is not accepted",
        "correct spec.parentRefs, or the listener's allowedRoutes";
    RouteInvalid: Error, Route, "Route is invalid",
        "correct the rule, or add the ReferenceGrant that it needs";
    RouteBackendMissing: Error, Route, "Route backend does not exist",
        "create the Service, or correct the backend";
    RouteNoEndpoints: Error, Route, "Route has no ready endpoint", "see the finding of the Service";
    RouteDenied: Error, Route, "NetworkPolicy closes a route", "allow the ingress in a NetworkPolicy";
    RouteFailing: Error, Route, "Route responds with errors", "trace a request with `svcnet why`";
    CertificateUnusable: Error, Certificate, "Certificate is missing or invalid",
        "create or renew the Secret";
    RouteDegraded: Warning, Route, "Route is partly broken", "correct the backend or the policy";
    RouteUnclaimed: Warning, Route, "No controller serves the route",
        "check the Gateway's class and its controller";
    RoutesUnchecked: Warning, Route, "Routes were not checked",
        "run the command with valid credentials that may list them";

    ClaimSplit: Error, Claim, "Volume claim has data on several nodes",
        "merge the directories, and remove the copies";

    WebhookDown: Error, Extension, "Admission webhook is down",
        "repair the webhook, or delete its configuration";
    ConversionWebhookDown: Error, Extension, "Conversion webhook is down",
        "repair the operator that serves the webhook";
    ApiServiceUnavailable: Error, Extension, "APIService is unavailable",
        "repair its server, or delete the APIService";
    WebhookBypassed: Warning, Extension, "Admission webhook is bypassed",
        "repair the webhook, or delete its configuration";
    WebhookCallFailed: Warning, Extension, "Last call of a webhook failed",
        "check the webhook's log and its certificate";

    ApiAddressUnavailable: Error, Feature, "Server cannot use the API address", "correct --api-address";
    BgpSessionDown: Error, Feature, "BGP session is down", "check the router and the BGPPeer";
    BgpMisconfigured: Error, Feature, "BGP configuration is invalid", "correct the object";
    DnsEntriesInvalid: Error, Feature, "Custom DNS entries are invalid",
        "correct the ConfigMap kube-system/coredns-custom";
    LanNameConflict: Error, Feature, "Name is in use twice", "choose another name";
    LanNamesUnavailable: Error, Feature, "Node cannot serve LAN names", "free the port on the node";
    AcmeOrderFailed: Error, Feature, "Certificate was not issued",
        "correct what the CA or the DNS provider reports";
    AcmeSkipped: Warning, Feature, "Certificate was not requested", "correct the object's TLS settings";
    DnsEntryIgnored: Warning, Feature, "Custom DNS entry has no effect",
        "remove the line, or use a supported form";
    FastPathUnavailable: Warning, Feature, "Node runs without the fast path", "remove --fast-path";

    CertManagerMissing: Warning, Feature, "cert-manager is not installed",
        "install cert-manager, or remove its annotation";
    NamespaceStuck: Warning, Deletion, "Namespace is stuck in deletion",
        "repair the controllers of the remaining finalizers";
    DefinitionStuck: Warning, Deletion, "CustomResourceDefinition is stuck in deletion",
        "repair the controllers of the remaining finalizers";

    PolicyDeniesWrites: Warning, Extension, "Admission policy denies svcnet's writes",
        "correct the policy, or delete its binding";
    NodeUpdateDenied: Warning, Extension, "Agent may not update its Node",
        "correct the policy, or delete its binding";

    ImageImportFailed: Warning, Feature, "Node cannot import an image", "replace or remove the archive";

    ManifestFailed: Error, Feature, "Manifest is not applied", "correct the file";
    ManifestWarning: Warning, Feature, "Manifest is not applied as written", "correct the file";

    SnapshotFailed: Error, Feature, "Scheduled snapshot failed", "free space, or correct --snapshot-dir";
    ClaimDirectoryOrphaned: Warning, Volume, "Directory belongs to no volume",
        "adopt it, or purge it";
    ClaimDirectoryMissing: Warning, Volume, "Volume has no directory",
        "mount its disk, or restore the directory";

    VersionSkew: Warning, Node, "Node runs another svcnet than the server",
        "run `svcnet upgrade` on the node";
    KubeletVersionUnsupported: Warning, Node, "Kubelet version is not supported",
        "install a supported kubelet";

    CacheUnavailable: Warning, Feature, "Node cannot restart without the API",
        "free space in the data directory's file system";

    PortUnavailable: Warning, Port, "Port of a node is unavailable",
        "free the port, or choose another; `svcnet ports` on the node lists its users";

    NeighbourWrong: Error, Node, "Permanent neighbor entry is wrong", "delete the entry";
    ApiAccessDenied: Error, Host, "Access to the API is denied",
        "use a kubeconfig of this cluster whose credentials are valid, and may list Services, \
         EndpointSlices and Nodes; that of a host needs root";

    EtcdQuorumLost: Error, Datastore, "etcd has no quorum",
        "start the failed servers, or run `svcnet etcd reset`";
    EtcdServerExcluded: Error, Datastore, "Server is excluded", "run `svcnet etcd rejoin` on it";
    EtcdAlarm: Error, Datastore, "etcd has an alarm", "see `svcnet etcd members`";
    EtcdMemberFailed: Error, Datastore, "etcd member has failed", "start its server, or repair its network";
    EtcdTwoMembers: Warning, Datastore, "etcd has two members", "join a third server";
    EtcdDiskSlow: Warning, Datastore, "etcd's disk is slow", "move the data directory to a faster disk";
    DatastoreUnchecked: Warning, Datastore, "Datastore was not checked",
        "check the server's log; with managed etcd, run `svcnet etcd members` on a server";

    AttachmentFailed: Error, Storage, "Attaching or detaching fails",
        "check the driver's log and the storage system";
    AttachmentUnhandled: Error, Storage, "Attacher does not respond", "start the driver's controller";
    VolumeNotReleased: Error, Storage, "Node holds a volume", "stop the pod that uses it there";
    ClaimNotProvisioned: Warning, Storage, "Claim is not provisioned",
        "check that its provisioner is running";
    ClaimNotResized: Warning, Storage, "Claim is not resized", "check that the driver's resizer is running";

    EtcdClusterSplit: Error, Datastore, "Cluster has split", "keep one cluster, and let the other rejoin";
    EtcdServerRestored: Error, Datastore, "Restored server cannot start", "reset it, or let it rejoin";
    ApiAddressMissing: Warning, Feature, "Server lacks the API address", "set --api-address on it";
    CsiDriverMissing: Error, Storage, "Node lacks a CSI driver", "start the driver's node plugin there";

    DnsResolverFailed: Error, Feature, "Upstream resolver fails", "repair or replace the resolver";
    BgpAsnReserved: Warning, Feature, "AS number is reserved", "choose another AS number";
    AddressNotOnLink: Warning, LoadBalancer, "Subnet cannot reach a BGP address",
        "add an L2Advertisement for the pool, or use a pool outside the nodes' subnets";
    EntranceUnavailable: Error, Route, "Entrance is not served", "correct the IngressClass";

    AcmeDnsMisconfigured: Error, Feature, "DNS provider is not configured",
        "correct the Secret kube-system/svcnet-acme-dns";
    AcmeRecordNotRemoved: Warning, Feature, "Challenge record was not removed",
        "restore the access to the DNS provider, or delete the record";
    ClusterPolicyInvalid: Error, Feature, "ClusterNetworkPolicy is not enforced as written", "correct the policy";

    VolumeDiskMissing: Error, Volume, "Disk of volumes is missing",
        "mount it, run `svcnet volume adopt --dir` with its new path, or start with empty volumes";
    VolumeNodeGone: Error, Volume, "Volume is tied to a node that is gone", "adopt it on its new node";
    DataDirectoryMissing: Error, Host, "Data directory is missing",
        "mount its disk, restore a backup, or continue without it: svcnet start-empty DIR";

    ConfigInvalid: Error, Cause, "Configuration is invalid", "correct the file";
    KubeletSettingsInvalid: Error, Cause, "Kubelet settings are invalid", "correct the file";
    RegistriesInvalid: Error, Cause, "Registry settings are invalid", "correct the file";
    DiskUnavailable: Error, Cause, "Disk is unavailable", "check the disk and its mount";
    DiskReadOnly: Error, Cause, "Disk is read-only",
        "check the kernel's log for disk errors, then repair and remount the file system";
    DiskPressure: Error, Cause, "Disk is too full for pods", "delete files, or enlarge the disk";
    DiskNearlyFull: Warning, Cause, "Disk is nearly full", "delete files, or enlarge the disk";
    MemoryPressure: Error, Cause, "Node is out of memory",
        "stop processes, limit the memory of pods, or add memory";
    MemoryLow: Warning, Cause, "Memory is low", "stop processes, limit the memory of pods, or add memory";
    PidPressure: Error, Cause, "Node is out of process IDs",
        "stop the program that creates them, or set podPidsLimit in kubelet.yaml";
    NodeAddressLost: Error, Cause, "Configured address is gone",
        "restore the address, or change or remove the setting and restart svcnet";
    ClockWrong: Error, Cause, "Clock is wrong", "set the clock, and enable NTP";
    ClockSkew: Warning, Cause, "Clocks disagree", "synchronize the clocks of all nodes with NTP";
    CaExpired: Error, Cause, "Cluster's CA has expired",
        "if the clock is right, replace the CA (docs/clocks.md)";
    CaExpiring: Warning, Cause, "Cluster's CA expires soon",
        "if the clock is right, replace the CA (docs/clocks.md)";
    EtcdDown: Error, Cause, "etcd does not run", "start it, and check its log";
    ContainerdDown: Error, Cause, "Container runtime is down", "start it, and check its log";
    KubeletDown: Error, Cause, "Kubelet is down", "start it, and check its log";
    UpstreamDnsDown: Error, Cause, "Upstream resolvers are down",
        "repair the resolver or the path to it, or configure another";
    ImagePullFailed: Error, Cause, "Images cannot be pulled",
        "check that the registry works, and that the node or its proxy reaches it";
    PodSandboxFailed: Error, Cause, "Pod sandboxes cannot be created",
        "check kubelet.yaml, the container runtime's log, and the pods' settings";
    PodsRejected: Error, Cause, "Kubelet rejects pods",
        "correct the pods or kubelet.yaml, then recreate those without a controller";
    PodsDisrupted: Warning, Cause, "Pods do not run", "repair the cause";
    HostUnchecked: Warning, Cause, "Host was not fully checked", "run the command as root, on that host";

    ObjectRefused: Error, Role, "Object is not served as written", "correct the object";
    DependencyUnreachable: Error, Role, "Dependency is unreachable", "repair it, or correct the reference";
    SettingIgnored: Warning, Role, "Setting is ignored", "correct or remove the setting";
    DependencyDegraded: Warning, Role, "Dependency is degraded", "repair it, or correct the reference";
    ProblemsOmitted: Warning, Role, "Further problems are not listed", "correct the listed ones";
    ConntrackFull: Error, Cause, "Connection tracking table is full", "raise net.netfilter.nf_conntrack_max";
    ConntrackNearlyFull: Warning, Cause, "Connection tracking table is nearly full",
        "raise net.netfilter.nf_conntrack_max";
    HostPortTaken: Error, Port, "Pod cannot bind a port of its node",
        "free the port, or let the pod listen on another port or address";
    RolloutWaitsForPort: Error, Port, "Rollout waits for its own host port", "use the strategy Recreate";

    ApiPathBlocked: Error, Node, "Node is cut off from the API server",
        "allow the API's port in the firewall, or correct the MTU";
    AnnouncementUnheard: Warning, LoadBalancer, "Announcement does not cross the network",
        "allow the address in the network, or correct the L2Advertisement's interfaces";
    RangeOverlap: Warning, Node, "Host network overlaps a cluster range",
        "renumber that network, or choose another --cluster-cidr or --service-cluster-ip-range";
}

impl FindingId {
    fn entry(self) -> &'static Entry {
        &ENTRIES[self as usize]
    }

    pub fn as_str(self) -> &'static str {
        self.entry().name
    }

    pub fn severity(self) -> Severity {
        self.entry().severity
    }

    pub fn title(self) -> &'static str {
        self.entry().title
    }

    /// The position among findings of the same severity: causes come before their effects. That is the order
    /// of the catalogue, except for causes that were appended to it. Identifiers can share a rank.
    pub fn rank(self) -> u16 {
        let position = match self {
            // Everything else depends on the datastore.
            _ if self.section() == Section::Datastore => return 0,
            Self::DataDirectoryMissing => return 0,
            Self::ImagePullFailed
            | Self::PodSandboxFailed
            | Self::PodsRejected
            | Self::PodsDisrupted
            | Self::HostUnchecked => Self::PodLinkDown,
            _ if self.section() == Section::Cause => return 0,
            Self::ApiAccessDenied | Self::ApiPathBlocked => Self::ApiUnreachable,
            Self::NeighbourWrong => Self::HostRouteConflict,
            // Pods that lack a volume leave their Services without endpoints.
            Self::VolumeDiskMissing | Self::VolumeNodeGone => Self::PodLinkDown,
            _ if self.section() == Section::Storage => Self::PodLinkDown,
            _ => self,
        };
        position as u16 + 1
    }

    pub(crate) fn section(self) -> Section {
        self.entry().section
    }

    pub(crate) fn remedy(self) -> &'static str {
        self.entry().remedy
    }
}

impl fmt::Display for FindingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_lists_exactly_the_catalogue() {
        let page = include_str!("../../../../docs/findings.md");
        let rows = page.lines().filter_map(|line| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            let [
                "",
                id,
                severity @ ("error" | "warning" | "note"),
                title,
                meaning,
                "",
            ] = cells[..]
            else {
                return None;
            };
            assert!(!meaning.is_empty(), "{id} has no explanation");
            Some((id.trim_matches('`'), severity, title))
        });

        let catalogue = FindingId::ALL.iter();
        let catalogue = catalogue.map(|id| (id.as_str(), id.severity().as_str(), id.title()));

        // The page is grouped by topic, whereas the catalogue can only be appended to.
        let mut documented: Vec<_> = rows.collect();
        let mut expected: Vec<_> = catalogue.collect();
        documented.sort_unstable();
        expected.sort_unstable();
        assert_eq!(documented, expected);
    }

    #[test]
    fn the_troubleshooting_guide_uses_known_identifiers() {
        let page = include_str!("../../../../docs/troubleshooting.md");
        let rows = page
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split_once(" |"));
        let names = rows.flat_map(|(cell, _)| cell.split(", ").map(|name| name.trim_matches('`')));
        let names: Vec<&str> = names
            .filter(|name| name.starts_with(char::is_uppercase))
            .collect();

        assert!(!names.is_empty());

        for name in names {
            assert!(FindingId::ALL.iter().any(|id| id.as_str() == name), "{name}");
        }
    }
}
