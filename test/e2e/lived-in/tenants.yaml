# Two tenants: one with custom objects and a quota, and one that denies all traffic.
apiVersion: v1
kind: Namespace
metadata: {name: lived-in-shop}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: tenant, namespace: lived-in-shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: shopkeeper}]
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: tenant, namespace: lived-in-shop}
spec: {hard: {pods: "10", services: "10", count/widgets.lived-in.test: "2"}}
---
apiVersion: lived-in.test/v1
kind: Region
metadata: {name: north}
spec: {replicas: 1}
---
apiVersion: lived-in.test/v1
kind: Widget
metadata: {name: first, namespace: lived-in-shop, labels: {lived-in.test/mutate: "true"}}
spec: {replicas: 3}
---
apiVersion: v1
kind: Namespace
metadata: {name: lived-in-closed}
---
apiVersion: v1
kind: LimitRange
metadata: {name: tenant, namespace: lived-in-closed}
spec: {limits: [{type: Container, defaultRequest: {memory: 1Mi}}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: default-deny, namespace: lived-in-closed}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}
---
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: lived-in-updates}
spec:
  tier: Admin
  priority: 500
  subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: lived-in-closed}}}
  egress:
  - name: updates
    action: Accept
    to: [{domainNames: ["*.updates.lived-in.test"]}]
    protocols: [{tcp: {destinationPort: {number: 443}}}]
  - {name: no-nodes, action: Deny, to: [{nodes: {}}]}
