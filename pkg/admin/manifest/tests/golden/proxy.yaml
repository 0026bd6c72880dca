---
apiVersion: v1
kind: Namespace
metadata:
  labels:
    pod-security.kubernetes.io/enforce: privileged
  name: svcnet-system
---
apiVersion: v1
data:
  kubeconfig.yaml: |
    apiVersion: v1
    clusters:
    - cluster:
        certificate-authority: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
        extensions:
        - extension:
          - https://10.0.0.1:6443
          - https://10.0.0.2:6443
          name: svcnet.io/servers
        server: https://10.0.0.1:6443
        tls-server-name: kubernetes.default.svc
      name: cluster
    contexts:
    - context:
        cluster: cluster
        user: account
      name: cluster
    current-context: cluster
    kind: Config
    users:
    - name: account
      user:
        tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
kind: ConfigMap
metadata:
  name: svcnet
  namespace: svcnet-system
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: svcnet
  namespace: svcnet-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: svcnet
rules:
- apiGroups:
  - ""
  resources:
  - nodes
  verbs:
  - list
  - watch
- apiGroups:
  - ""
  resources:
  - nodes/status
  verbs:
  - patch
- apiGroups:
  - ""
  resources:
  - services
  verbs:
  - list
  - watch
- apiGroups:
  - ""
  resourceNames:
  - kubernetes
  resources:
  - services
  verbs:
  - get
- apiGroups:
  - discovery.k8s.io
  resources:
  - endpointslices
  verbs:
  - list
  - watch
- apiGroups:
  - ""
  resourceNames:
  - kube-proxy
  resources:
  - configmaps
  verbs:
  - list
  - watch
- apiGroups:
  - ""
  resources:
  - events
  verbs:
  - create
  - patch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: svcnet
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: svcnet
subjects:
- kind: ServiceAccount
  name: svcnet
  namespace: svcnet-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: svcnet
  namespace: svcnet-system
spec:
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: svcnet
  template:
    metadata:
      labels:
        app.kubernetes.io/name: svcnet
    spec:
      containers:
      - args:
        - agent
        env:
        - name: SVCNET_NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: SVCNET_KUBECONFIG
          value: /etc/svcnet/kubeconfig.yaml
        - name: SVCNET_METRICS_BIND_ADDRESS
          value: 127.0.0.1:10261
        - name: SVCNET_NODE_IP
          valueFrom:
            fieldRef:
              fieldPath: status.hostIPs
        - name: SVCNET_CLUSTER_CIDR
          value: 10.244.0.0/16,fd00:244::/56
        - name: SVCNET_SERVICE_CLUSTER_IP_RANGE
          value: 10.96.0.0/12,fd00:96::/112
        - name: SVCNET_CLUSTER_DNS
          value: 10.96.0.10,fd00:96::a
        - name: SVCNET_CLUSTER_DOMAIN
          value: cluster.local
        - name: SVCNET_TAKE_OVER
          value: "true"
        - name: SVCNET_DISABLE
          value: overlay,policy,cni,dns,announcer
        image: registry.example.com/svcnet:v1
        imagePullPolicy: IfNotPresent
        livenessProbe:
          httpGet:
            host: "127.0.0.1"
            path: /livez
            port: 10261
        name: agent
        readinessProbe:
          httpGet:
            host: "127.0.0.1"
            path: /readyz
            port: 10261
        resources:
          requests:
            cpu: 20m
            memory: 32Mi
        securityContext:
          privileged: true
        volumeMounts:
        - mountPath: /etc/svcnet
          name: config
          readOnly: true
        - mountPath: /var/lib/svcnet
          name: data
        - mountPath: /run/svcnet
          name: run
      dnsPolicy: Default
      enableServiceLinks: false
      hostNetwork: true
      hostPID: true
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: system-node-critical
      serviceAccountName: svcnet
      terminationGracePeriodSeconds: 330
      tolerations:
      - operator: Exists
      volumes:
      - configMap:
          name: svcnet
        name: config
      - hostPath:
          path: /var/lib/svcnet
          type: DirectoryOrCreate
        name: data
      - hostPath:
          path: /run/svcnet
          type: DirectoryOrCreate
        name: run
  updateStrategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
    type: RollingUpdate
