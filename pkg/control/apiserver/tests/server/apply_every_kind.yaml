# An object of every kind that the server stores.

- apiVersion: v1
  kind: Namespace
  metadata: {name: one}

- apiVersion: v1
  kind: Node
  metadata: {name: one}

- apiVersion: v1
  kind: Pod
  metadata: {name: one}
  spec: {containers: [{name: c, image: i}]}

- apiVersion: v1
  kind: Service
  metadata: {name: one}
  spec: {ports: [{port: 80}]}

- apiVersion: v1
  kind: Endpoints
  metadata: {name: other}
  subsets:
  - {addresses: [{ip: "10.0.0.1"}]}

- apiVersion: v1
  kind: ConfigMap
  metadata: {name: one}
  data: {a: b}

- apiVersion: v1
  kind: Secret
  metadata: {name: one}
  stringData: {a: b}

- apiVersion: v1
  kind: Event
  metadata: {name: one}
  involvedObject: {namespace: default}
  message: m

- apiVersion: events.k8s.io/v1
  kind: Event
  metadata: {name: two}
  eventTime: "2026-12-01T10:00:00.000001Z"
  reportingController: example.com/c
  reportingInstance: c-1
  action: Act
  reason: Acted
  type: Normal
  regarding: {namespace: default}

- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  metadata: {name: one}
  addressType: IPv4
  endpoints:
  - {addresses: ["10.0.0.1"]}

- apiVersion: coordination.k8s.io/v1
  kind: Lease
  metadata: {name: one}
  spec: {holderIdentity: me}

- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: one}
  spec:
    podSelector: {}
    ingress:
    - {ports: [{port: 80}]}

- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: one}
  spec:
    defaultBackend:
      service:
        name: web
        port: {number: 80}

- apiVersion: networking.k8s.io/v1
  kind: IngressClass
  metadata: {name: one}
  spec: {controller: example.com/c}

- apiVersion: networking.k8s.io/v1
  kind: ServiceCIDR
  metadata: {name: one}
  spec: {cidrs: ["10.200.0.0/24"]}

- apiVersion: networking.k8s.io/v1
  kind: IPAddress
  metadata: {name: "10.96.5.5"}
  spec:
    parentRef:
      resource: gateways
      name: one

- apiVersion: v1
  kind: ServiceAccount
  metadata: {name: one}

- apiVersion: v1
  kind: ReplicationController
  metadata: {name: one}
  spec:
    template:
      metadata:
        labels: {app: a}
      spec: {containers: [{name: c, image: i}]}

- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: one}
  spec:
    selector:
      matchLabels: {app: a}
    template:
      metadata:
        labels: {app: a}
      spec: {containers: [{name: c, image: i}]}

- apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: one}
  spec:
    selector:
      matchLabels: {app: a}
    template:
      metadata:
        labels: {app: a}
      spec: {containers: [{name: c, image: i}]}

- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: one}
  spec:
    selector:
      matchLabels: {app: a}
    template:
      metadata:
        labels: {app: a}
      spec: {containers: [{name: c, image: i}]}

- apiVersion: apps/v1
  kind: DaemonSet
  metadata: {name: one}
  spec:
    selector:
      matchLabels: {app: a}
    template:
      metadata:
        labels: {app: a}
      spec: {containers: [{name: c, image: i}]}

- apiVersion: apps/v1
  kind: ControllerRevision
  metadata: {name: one}
  revision: 1
  data: {a: b}

- apiVersion: v1
  kind: PodTemplate
  metadata: {name: one}
  template:
    metadata:
      labels: {app: a}
    spec: {containers: [{name: c, image: i}]}

- apiVersion: batch/v1
  kind: Job
  metadata: {name: one}
  spec:
    template:
      spec:
        restartPolicy: Never
        containers:
        - name: c
          image: i

- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: one}
  spec:
    schedule: '@daily'
    jobTemplate:
      spec:
        template:
          spec:
            restartPolicy: Never
            containers:
            - name: c
              image: i

- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: one}
  spec:
    accessModes: [ReadWriteOnce]
    resources:
      requests: {storage: "1Gi"}

- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: one}
  spec:
    accessModes: [ReadWriteOnce]
    capacity: {storage: "1Gi"}
    hostPath: {path: /a}

- apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata: {name: one}
  provisioner: example.com/p

- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: one}
  spec:
    minAvailable: 1
    selector:
      matchLabels: {app: a}

- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {name: one}
  spec:
    maxReplicas: 3
    scaleTargetRef:
      apiVersion: apps/v1
      kind: Deployment
      name: one

- apiVersion: scheduling.k8s.io/v1
  kind: PriorityClass
  metadata: {name: one}
  value: 1

- apiVersion: v1
  kind: LimitRange
  metadata: {name: one}
  spec: {limits: [{type: Container, default: {cpu: 1}}]}

- apiVersion: v1
  kind: ResourceQuota
  metadata: {name: one}
  spec:
    hard: {pods: 3}

- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  metadata: {name: one}
  rules:
  - apiGroups: ['']
    resources: [pods]
    verbs: [get]

- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  metadata: {name: one}
  rules:
  - apiGroups: ['']
    resources: [pods]
    verbs: [get]

- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  metadata: {name: one}
  roleRef:
    apiGroup: rbac.authorization.k8s.io
    kind: Role
    name: one

- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRoleBinding
  metadata: {name: one}
  roleRef:
    apiGroup: rbac.authorization.k8s.io
    kind: ClusterRole
    name: one

- apiVersion: node.k8s.io/v1
  kind: RuntimeClass
  metadata: {name: one}
  handler: runc

- apiVersion: storage.k8s.io/v1
  kind: CSIDriver
  metadata: {name: one}
  spec: {attachRequired: false}

- apiVersion: storage.k8s.io/v1
  kind: CSINode
  metadata: {name: one}
  spec: {drivers: []}

- apiVersion: storage.k8s.io/v1
  kind: CSIStorageCapacity
  metadata: {name: one}
  storageClassName: one
  capacity: "1Gi"

- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  metadata: {name: one}
  spec:
    attacher: example.com
    nodeName: one
    source: {persistentVolumeName: one}

- apiVersion: storage.k8s.io/v1
  kind: VolumeAttributesClass
  metadata: {name: one}
  driverName: example.com
  parameters: {a: b}

- apiVersion: metallb.io/v1beta1
  kind: IPAddressPool
  metadata:
    name: one
    namespace: metallb-system
  spec: {addresses: ["192.0.2.1/32"]}

- apiVersion: metallb.io/v1beta1
  kind: L2Advertisement
  metadata:
    name: one
    namespace: metallb-system
  spec: {ipAddressPools: [one]}

- apiVersion: metallb.io/v1beta2
  kind: BGPPeer
  metadata:
    name: one
    namespace: metallb-system
  spec:
    myASN: 1
    peerASN: 2
    peerAddress: "192.0.2.1"

- apiVersion: metallb.io/v1beta1
  kind: BGPAdvertisement
  metadata:
    name: one
    namespace: metallb-system
  spec: {peers: [one]}

- apiVersion: metallb.io/v1beta1
  kind: Community
  metadata:
    name: one
    namespace: metallb-system
  spec: {communities: [{name: a, value: "1:2"}]}

- apiVersion: metallb.io/v1beta1
  kind: ServiceL2Status
  metadata:
    name: one
    namespace: metallb-system
  spec: {}

- apiVersion: gateway.networking.k8s.io/v1
  kind: GatewayClass
  metadata: {name: one}
  spec: {controllerName: example.com/c}

- apiVersion: gateway.networking.k8s.io/v1
  kind: Gateway
  metadata: {name: one}
  spec:
    gatewayClassName: one
    listeners:
    - name: a
      port: 80
      protocol: HTTP

- apiVersion: gateway.networking.k8s.io/v1
  kind: ListenerSet
  metadata: {name: one}
  spec:
    parentRef: {name: one}
    listeners:
    - name: a
      port: 81
      protocol: HTTP

- apiVersion: gateway.networking.k8s.io/v1
  kind: HTTPRoute
  metadata: {name: one}
  spec: {hostnames: [a.test]}

- apiVersion: gateway.networking.k8s.io/v1
  kind: GRPCRoute
  metadata: {name: one}
  spec: {hostnames: [a.test]}

- apiVersion: gateway.networking.k8s.io/v1
  kind: TLSRoute
  metadata: {name: one}
  spec:
    hostnames: [a.test]
    rules:
    - {backendRefs: [{name: web, port: 443}]}

- apiVersion: gateway.networking.k8s.io/v1
  kind: TCPRoute
  metadata: {name: one}
  spec: {rules: [{backendRefs: [{name: web, port: 22}]}]}

- apiVersion: gateway.networking.k8s.io/v1
  kind: UDPRoute
  metadata: {name: one}
  spec: {rules: [{backendRefs: [{name: web, port: 53}]}]}

- apiVersion: gateway.networking.k8s.io/v1
  kind: BackendTLSPolicy
  metadata: {name: one}
  spec:
    targetRefs:
    - group: ''
      kind: Service
      name: web
    validation:
      hostname: a.test
      wellKnownCACertificates: System

- apiVersion: gateway.networking.k8s.io/v1
  kind: ReferenceGrant
  metadata: {name: one}
  spec:
    from:
    - group: ''
      kind: Pod
      namespace: x
    to:
    - group: ''
      kind: Secret

- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: ones.example.com}
  spec:
    group: example.com
    scope: Cluster
    names:
      kind: One
      plural: ones
    versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            a:
              type: array
              items:
                type: number
                minimum: 0

- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  metadata: {name: one}
  webhooks:
  - name: a.example.com
    sideEffects: "None"
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        namespace: default
        name: one

- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  metadata: {name: one}
  webhooks:
  - name: a.example.com
    sideEffects: "None"
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        namespace: default
        name: one

- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicy
  metadata: {name: one}
  spec:
    matchConstraints:
      resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [deployments]
    reinvocationPolicy: Never
    mutations:
    - patchType: ApplyConfiguration
      applyConfiguration: {expression: 'Object{}'}

- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicyBinding
  metadata: {name: one}
  spec: {policyName: one}

- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: one}
  spec:
    matchConstraints:
      resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [deployments]
    validations:
    - {expression: 'true'}

- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  metadata: {name: one}
  spec:
    policyName: one
    validationActions: [Deny]

- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.one.example.com}
  spec:
    group: one.example.com
    version: v1
    groupPriorityMinimum: 1
    versionPriority: 1

- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  metadata: {name: one}
  spec:
    signerName: example.com/s
    usages: [any]
    request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIaU1JR0tBZ0VBTUNneERqQU1CZ05WQkFNTUJXRnNhV05sTVFvd0NBWURWUVFLREFGaE1Rb3dDQVlEVlFRSwpEQUZpTUZrd0V3WUhLb1pJemowQ0FRWUlLb1pJemowREFRY0RRZ0FFdHh2eEFFb2RuKysyMVFlS2lzcmkrZ3ArCkZsNERQd1hVR1lWVVFCM2l2K2lTVU1wR2Nxd090VjFVZ1AxUVoxT1Z3emZiWXQ4UnlBWEJYSDYwb1BTK242QUEKTUFvR0NDcUdTTTQ5QkFNQ0EwY0FNRVFDSUZ3MCtSVlZ4Q1RBeTdKMDVoVVFIQlEyaDVHUVN0SUVuRzF5MWxxQgpkamo3QWlCeFppY0lKLzVPSTlFNStpT0YvdUwreHZDWFpmMDFoQnZHSzQwcU9SUE1jUT09Ci0tLS0tRU5EIENFUlRJRklDQVRFIFJFUVVFU1QtLS0tLQo=
