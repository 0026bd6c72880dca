"""Kubernetes' side: kube-apiserver with etcd, kube-controller-manager, kube-proxy and CoreDNS."""

import subprocess

from . import node
from .client import Client
from .programs import Programs, listening, scratch
from .retries import Retries

NAMESPACE = "kubernetes-node"
KUBECONFIG = """\
apiVersion: v1
kind: Config
current-context: admin
clusters: [{name: admin, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}]
contexts: [{name: admin, context: {cluster: admin, user: admin}}]
users: [{name: admin, user: {token: admin}}]
"""
KUBE_PROXY = f"""\
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {{kubeconfig: KUBECONFIG}}
clusterCIDR: {node.CLUSTER_CIDRS}
hostnameOverride: {node.NAME}
mode: nftables
nftables: {{minSyncPeriod: 100ms, syncPeriod: 30s}}
conntrack: {{maxPerCore: 0, min: 0}}
healthzBindAddress: 0.0.0.0:10256
metricsBindAddress: 127.0.0.1:10249
"""
CONTROLLERS = (
    *("endpoints", "endpointslice", "endpointslice-mirroring", "service-cidr", "garbage-collector"),
    *("deployment", "replicaset", "statefulset", "daemonset", "job", "cronjob", "replicationcontroller", "disruption"),
)
# On by default in the version that svcnet serves, and available in the older one that it is compared with.
FEATURE_GATES = "--feature-gates=DeploymentReplicaSetTerminatingReplicas=true,PodTopologyLabelsAdmission=true"
COREFILE = """\
cluster.local in-addr.arpa ip6.arpa {
  bind 127.0.0.1
  kubernetes cluster.local in-addr.arpa ip6.arpa {
    kubeconfig KUBECONFIG admin
    pods insecure
    ttl 5
    fallthrough in-addr.arpa ip6.arpa
  }
  forward . 127.0.0.1:5300
}
. {
  bind 127.0.0.1
  forward . 127.0.0.1:5300
}
"""


class Kubernetes:
    name = "kubernetes"

    def __init__(self, programs: Programs) -> None:
        self.programs = programs
        self.files = scratch(self.name)
        self.kubeconfig = self.files / "kubeconfig"
        self.kubeconfig.write_text(KUBECONFIG)
        self.retries = Retries(programs.logs / "kube-controller-manager.log")
        node.create(self.name)
        self.start_api()
        self.client = Client(NAMESPACE, self.kubeconfig)

    def start(self, program: str, *flags: str) -> None:
        self.programs.start(program, NAMESPACE, self.programs.kubernetes / program, *flags)

    def start_api(self) -> None:
        key, public = self.files / "service-accounts.key", self.files / "service-accounts.pub"
        subprocess.run(("openssl", "genrsa", "-out", key, "2048"), check=True, capture_output=True)
        subprocess.run(("openssl", "rsa", "-in", key, "-pubout", "-out", public), check=True, capture_output=True)
        tokens = self.files / "tokens.csv"
        tokens.write_text("admin,admin,1,system:masters\n")
        self.start("etcd", f"--data-dir={self.files}/etcd", "--unsafe-no-fsync")
        self.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            f"--advertise-address={node.NODE_IPS[0]}",
            f"--service-cluster-ip-range={node.SERVICE_CIDRS}",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            f"--token-auth-file={tokens}",
            f"--cert-dir={self.files}/certificates",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={public}",
            f"--service-account-signing-key-file={key}",
            "--allow-privileged=true",
            FEATURE_GATES,
        )

    def is_ready(self) -> bool:
        return self.client.ask("GET", "/readyz").accepted and self.client.ask("GET", "/api/v1/namespaces/default").accepted

    def start_controllers(self) -> None:
        self.start(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            f"--authentication-kubeconfig={self.kubeconfig}",
            f"--authorization-kubeconfig={self.kubeconfig}",
            "--bind-address=127.0.0.1",
            f"--cert-dir={self.files}/certificates",
            f"--controllers={','.join(f'{name}-controller' for name in CONTROLLERS)}",
            "--leader-elect=false",
            "--kube-api-qps=500",
            "--kube-api-burst=500",
            FEATURE_GATES,
        )

    def start_aggregation(self) -> None:
        """Starts only the controller that fills aggregated ClusterRoles, such as `view`."""
        flags = ("--controllers=clusterrole-aggregation-controller", "--leader-elect=false", "--secure-port=0", "--kube-api-qps=500")
        program = self.programs.kubernetes / "kube-controller-manager"
        self.programs.start("kube-controller-manager-aggregation", NAMESPACE, program, f"--kubeconfig={self.kubeconfig}", *flags)

    def start_node_controllers(self, grace_period: int) -> str:
        """Starts the controllers that react to failed nodes, and returns the name of their process."""
        name = "kube-controller-manager-nodes"
        flags = (
            "--controllers=node-lifecycle-controller,taint-eviction-controller,pod-garbage-collector-controller",
            *(f"--node-monitor-grace-period={grace_period}s", "--node-monitor-period=1s", FEATURE_GATES),
            *(f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0", "--kube-api-qps=500"),
        )
        self.programs.start(name, NAMESPACE, self.programs.kubernetes / "kube-controller-manager", *flags)
        return name

    def start_proxy(self) -> None:
        config = self.files / "kube-proxy.yaml"
        config.write_text(KUBE_PROXY.replace("KUBECONFIG", str(self.kubeconfig)))
        self.start("kube-proxy", f"--config={config}")
        self.programs.until("kube-proxy", "kube-proxy listens", lambda: listening(NAMESPACE, 10256))

    def start_dns(self) -> None:
        corefile = self.files / "Corefile"
        corefile.write_text(COREFILE.replace("KUBECONFIG", str(self.kubeconfig)))
        self.start("coredns", "-conf", str(corefile), "-dns.port", "5353")
        self.programs.until("coredns", "CoreDNS listens", lambda: listening(NAMESPACE, 5353))
