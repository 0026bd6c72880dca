//! Labels, annotations, conditions and default values that clients and several crates rely on.

pub mod component;

/// Label of an EndpointSlice: its Service.
pub const LABEL_SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Label of an EndpointSlice: the controller that manages it.
pub const LABEL_MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Label of a Service: another proxy implements it, and svcnet's ignores it.
pub const LABEL_SERVICE_PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
/// Annotation of a Service: the algorithm that selects an endpoint for a new connection, as in `rr`, `sh` or
/// `mh`.
pub const ANNOTATION_SCHEDULER: &str = "svcnet.io/scheduler";
/// Annotation of a Service: the endpoints' shares of new connections, as in `web-0=3, node/n1=2, zone/a=0`.
pub const ANNOTATION_WEIGHTS: &str = "svcnet.io/weights";
/// Prefix of annotations of a Service, followed by the name of a port: replaces [`ANNOTATION_WEIGHTS`] for
/// that port.
pub const ANNOTATION_PORT_WEIGHTS_PREFIX: &str = "weights.svcnet.io/";
/// Cause in a 403 response to a node that reads a Secret: the denial concerns this Secret only, and the node
/// may read those of Ingresses and Gateways.
pub const CAUSE_SECRET_NOT_REFERENCED: &str = "SecretNotReferenced";
/// Annotation of a Pod: DNS aliases in its namespace, as in `db,postgres`. A Service of the same name takes
/// precedence.
pub const ANNOTATION_ALIASES: &str = "svcnet.io/aliases";
/// Annotation of a Pod that the CNI daemon created: the container runtime's uid. It appears together with the
/// labels.
pub const ANNOTATION_RUNTIME_UID: &str = "svcnet.io/runtime-uid";
/// Annotation of a Pod that a kubelet must not start, because it is already running: a process or container
/// that svcnet has discovered or started. The API server hides these Pods from kubelets.
pub const ANNOTATION_NOT_FOR_KUBELETS: &str = "svcnet.io/not-for-kubelets";
/// Prefix of the image of a Pod that `svcnet pod run` creates, as in `(process python3)`.
pub const PROCESS_IMAGE_PREFIX: &str = "(process ";
/// Label with the value `cni` on Pods that the CNI daemon creates.
pub const LABEL_CREATED_BY: &str = "svcnet.io/created-by";
pub const LABEL_ZONE: &str = "topology.kubernetes.io/zone";
/// The ClusterRoles whose bindings grant permissions.
pub const GRANTED_ROLES: [&str; 4] = ["view", "edit", "admin", "cluster-admin"];
/// Label of a Node that does not announce LoadBalancer addresses.
pub const LABEL_EXCLUDE_LB: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Annotation of a Node: node ports in use by other programs on the host, as in `30080,31000`.
pub const ANNOTATION_HOST_PORTS: &str = "svcnet.io/host-ports";
/// Annotation of a Node that registers again while pods run on it: the networks of their addresses.
pub const ANNOTATION_POD_NETWORKS: &str = "svcnet.io/pod-networks";
/// Annotation of a Node: the SHA-256 of its kubelet's serving certificate, in hexadecimal.
pub const ANNOTATION_KUBELET_CERTIFICATE: &str = "svcnet.io/kubelet-certificate";
/// Annotation of a Node, with the value `signed`: its announcer signs heartbeats, and other nodes drop
/// unsigned ones that claim to be from it.
pub const ANNOTATION_HEARTBEATS: &str = "svcnet.io/heartbeats";
/// Annotation of a Node: the roles that svcnet runs there, as in `proxy,dns`.
pub const ANNOTATION_ROLES: &str = "svcnet.io/roles";
/// In [`ANNOTATION_ROLES`]: the API server runs there too.
pub const ROLE_SERVER: &str = "server";
/// An entry of [`ANNOTATION_ROLES`]: the node serves the zone of `--lan-zone`.
pub const ROLE_LAN_ZONE: &str = "lan-zone";
/// The port on the nodes' addresses at which they serve that zone.
pub const LAN_ZONE_PORT: u16 = 10053;
/// The port on the cluster DNS address to which each node redirects port 53.
pub const CLUSTER_DNS_TARGET_PORT: u16 = 10153;
/// An entry of [`ANNOTATION_ROLES`]: the agent creates the directories of `local-path` volumes.
pub const ROLE_VOLUMES: &str = "volumes";
/// An entry of [`ANNOTATION_ROLES`]: the node answers mDNS queries.
pub const ROLE_MDNS: &str = "mdns";
/// The ConfigMap in `kube-system` that records the holder of each host name.
pub const CONFIG_MAP_NAMES: &str = "svcnet-names";
/// Annotation of a node's Lease: the `svcnet_runtime::HostId` of the host that renews it.
pub const ANNOTATION_HOST: &str = "svcnet.io/host";
/// Annotation of a Node: the host ports on which it serves Ingresses, as in `80,443`, and its
/// [forwarded ports](crate::forwarded_port).
pub const ANNOTATION_INGRESS_PORTS: &str = "svcnet.io/ingress-ports";
/// Annotation of a Node: the Gateway for which its ingress listens on each port, as `8080=NAMESPACE/SERVICE`,
/// separated by commas.
pub const ANNOTATION_GATEWAY_PORTS: &str = "svcnet.io/gateway-ports";
/// Annotation of a mirror Pod, which a kubelet did not get from the API. Kubelets never start such a Pod, and
/// `kubectl drain` skips it.
pub const ANNOTATION_MIRROR: &str = "kubernetes.io/config.mirror";
/// Condition of a Node: whether its pods reach other nodes, Services and DNS.
pub const CONDITION_POD_NETWORK: &str = "PodNetworkReady";
/// Condition of a Node: how its proxy implements Services. [`crate::proxy_mode`] parses it.
pub const CONDITION_PROXY_MODE: &str = "ProxyMode";
/// Condition of a Node: whether it serves Ingresses. [`crate::ingress_node`] reads it.
pub const CONDITION_INGRESS: &str = "IngressServing";
/// The condition of a LoadBalancer Service that uses the nodes' addresses.
pub const CONDITION_NODE_ADDRESSES: &str = "svcnet.io/NodeAddresses";
/// Reason of [`CONDITION_POD_NETWORK`]: no other node responds, and there is no known local cause.
pub const REASON_PEERS_SILENT: &str = "PeersSilent";
/// Name of the ServiceCIDR for `--service-cluster-ip-range`, which every cluster has.
pub const DEFAULT_SERVICE_CIDR_NAME: &str = "kubernetes";
/// Finalizer of a ServiceCIDR while its addresses are in use.
pub const FINALIZER_SERVICE_CIDR: &str = "networking.k8s.io/service-cidr-finalizer";
pub const NAMESPACE_NODE_LEASE: &str = "kube-node-lease";
/// Lease in [`NAMESPACE_SYSTEM`], held by the server that runs svcnet's controllers.
pub const LEASE_CONTROLLER: &str = "svcnet-controller";
/// Lease of the `loadbalancer` controller when it runs alone, alongside the controllers of another Kubernetes
/// cluster.
pub const LEASE_LOADBALANCER: &str = "svcnet-controller-loadbalancer";
/// Lease of the agent that writes the statuses of Ingresses and Gateways in another Kubernetes cluster.
pub const LEASE_INGRESS: &str = "svcnet-ingress";
pub const NAMESPACE_SYSTEM: &str = "kube-system";
/// The ConfigMap in `kube-system` with custom DNS entries, as in k3s.
pub const CONFIG_MAP_CUSTOM_DNS: &str = "coredns-custom";
/// Label of a ServiceL2Status: the announcing node.
pub const LABEL_L2_STATUS_NODE: &str = "metallb.io/node";
pub const NAMESPACE_METALLB: &str = "metallb-system";
pub const GROUP_GATEWAY: &str = "gateway.networking.k8s.io";

/// Suffix of the version of svcnet's API server, and of `kubeletVersion` on Nodes that its agent registers in
/// place of a kubelet.
pub const VERSION_SUFFIX: &str = "+svcnet";

/// The Kubernetes version whose API svcnet serves and reports, as `MAJOR.MINOR`.
/// It is a macro so that `concat!` can build constants from it.
#[macro_export]
macro_rules! kubernetes_version {
    () => {
        "1.36"
    };
}

/// Whether a `status.nodeInfo.kubeletVersion` is that of a real kubelet, which starts containers.
pub fn is_kubelet(version: &str) -> bool {
    !version.is_empty() && !version.ends_with(VERSION_SUFFIX)
}

/// Annotation of a PersistentVolumeClaim: the node that holds its data.
pub const ANNOTATION_SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// `--default-local-storage-path`. The directories in it are named `VOLUME_NAMESPACE_CLAIM`.
pub const CLAIMS_DIR: &str = "/var/lib/svcnet-volumes";

/// `--service-cluster-ip-range`.
pub const DEFAULT_SERVICE_CIDR: &str = "10.96.0.0/12";
/// `--cluster-cidr`.
pub const DEFAULT_CLUSTER_CIDR: &str = "10.244.0.0/16";
/// `--cluster-dns`.
pub const DEFAULT_CLUSTER_DNS: &str = "10.96.0.10";
/// `--cluster-domain`.
pub const DEFAULT_CLUSTER_DOMAIN: &str = "cluster.local";
/// `--service-node-port-range`.
pub const DEFAULT_NODE_PORT_RANGE: &str = "30000-32767";
pub const API_PORT: u16 = 6443;
/// Linux's default for VXLAN, which flannel uses too.
pub const VXLAN_PORT: u16 = 8472;
/// UDP port of the announcers' heartbeats, the same as for MetalLB's speakers.
pub const HEARTBEAT_PORT: u16 = 7946;
/// WireGuard's customary UDP port, which flannel uses too.
pub const WIREGUARD_PORT: u16 = 51820;
pub const VXLAN_VNI: u32 = 1;
/// `--data-dir`.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/svcnet";
/// The file in a data directory that records the directories of volumes and snapshots.
pub const DIRECTORIES_FILE: &str = "directories.json";
/// The file in a data directory that lists the generations of the manifests folder.
pub const MANIFESTS_GENERATION_FILE: &str = "manifests.generation";
pub const DEFAULT_RUN_DIR: &str = "/run/svcnet";
pub const DEFAULT_KUBECONFIG: &str = "/etc/svcnet/kubeconfig.yaml";
/// The bridge of the pods.
pub const BRIDGE_NAME: &str = "svcnet0";
pub const VXLAN_NAME: &str = "svcnet.1";
/// The WireGuard devices: for direct paths to other nodes, for relayed ones, and for the clients of `svcnet
/// vpn`.
pub const WIREGUARD_NAME: &str = "svcnet-wg";
pub const RELAYED_NAME: &str = "svcnet-relayed";
pub const VPN_NAME: &str = "svcnet-vpn";
pub const WIREGUARD_LINKS: [&str; 3] = [WIREGUARD_NAME, RELAYED_NAME, VPN_NAME];
/// Port of the bridge from which the agent probes the pod network.
pub const PROBE_NAME: &str = "svcnet-probe";
/// svcnet's links. Traffic between the nodes themselves never uses them.
pub const OWN_LINKS: [&str; 5] = [VXLAN_NAME, BRIDGE_NAME, WIREGUARD_NAME, RELAYED_NAME, VPN_NAME];
