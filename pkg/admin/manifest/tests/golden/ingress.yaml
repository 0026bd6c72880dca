---
apiVersion: v1
kind: Namespace
metadata:
  labels:
    pod-security.kubernetes.io/enforce: privileged
  name: svcnet-system
---
apiVersion: v1
kind: Namespace
metadata:
  name: ingress-nginx
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: nginx
spec:
  controller: k8s.io/ingress-nginx
---
apiVersion: v1
kind: Service
metadata:
  name: svcnet-ingress
  namespace: svcnet-system
spec:
  externalTrafficPolicy: Local
  ipFamilyPolicy: PreferDualStack
  ports:
  - appProtocol: http
    name: http
    port: 80
    targetPort: 10080
  - appProtocol: https
    name: https
    port: 443
    targetPort: 10443
  selector:
    app.kubernetes.io/name: svcnet
  type: LoadBalancer
---
apiVersion: v1
data:
  kubeconfig.yaml: |
    apiVersion: v1
    clusters:
    - cluster:
        certificate-authority: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
        server: https://127.0.0.1:6443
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
  - discovery.k8s.io
  resources:
  - endpointslices
  verbs:
  - list
  - watch
- apiGroups:
  - ""
  resources:
  - namespaces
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
- apiGroups:
  - networking.k8s.io
  resources:
  - ingresses
  - ingressclasses
  verbs:
  - list
  - watch
- apiGroups:
  - networking.k8s.io
  resources:
  - ingresses/status
  verbs:
  - patch
- apiGroups:
  - ""
  resources:
  - configmaps
  - secrets
  verbs:
  - list
  - watch
- apiGroups:
  - gateway.networking.k8s.io
  resources:
  - gatewayclasses
  verbs:
  - create
- apiGroups:
  - gateway.networking.k8s.io
  resources:
  - backendtlspolicies
  - gatewayclasses
  - gateways
  - listenersets
  - referencegrants
  verbs:
  - list
  - watch
- apiGroups:
  - gateway.networking.k8s.io
  resources:
  - grpcroutes
  - httproutes
  - tcproutes
  - tlsroutes
  - udproutes
  verbs:
  - list
  - watch
- apiGroups:
  - gateway.networking.k8s.io
  resources:
  - backendtlspolicies/status
  - gatewayclasses/status
  - gateways/status
  - listenersets/status
  verbs:
  - patch
- apiGroups:
  - gateway.networking.k8s.io
  resources:
  - grpcroutes/status
  - httproutes/status
  - tcproutes/status
  - tlsroutes/status
  - udproutes/status
  verbs:
  - patch
- apiGroups:
  - ""
  resources:
  - services
  verbs:
  - get
  - create
  - patch
  - delete
- apiGroups:
  - discovery.k8s.io
  resources:
  - endpointslices
  verbs:
  - create
  - patch
  - delete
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
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: svcnet
  namespace: ingress-nginx
rules:
- apiGroups:
  - ""
  resources:
  - pods
  verbs:
  - get
  - delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: svcnet
  namespace: ingress-nginx
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: svcnet
subjects:
- kind: ServiceAccount
  name: svcnet
  namespace: svcnet-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: svcnet
  namespace: kube-system
rules:
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  verbs:
  - create
- apiGroups:
  - coordination.k8s.io
  resourceNames:
  - svcnet-ingress
  resources:
  - leases
  verbs:
  - get
  - update
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: svcnet
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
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
              fieldPath: status.hostIP
        - name: SVCNET_CLUSTER_CIDR
          value: 10.42.0.0/16
        - name: SVCNET_SERVICE_CLUSTER_IP_RANGE
          value: 10.43.0.0/16
        - name: SVCNET_CLUSTER_DNS
          value: "10.43.0.10"
        - name: SVCNET_CLUSTER_DOMAIN
          value: cluster.local
        - name: SVCNET_TAKE_OVER
          value: "true"
        - name: SVCNET_DISABLE
          value: overlay,policy,cni,proxy,dns,announcer
        - name: SVCNET_INGRESS
          value: "true"
        - name: SVCNET_PUBLISH_SERVICE
          value: svcnet-system/svcnet-ingress
        image: docker.io/library/svcnet:VERSION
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
