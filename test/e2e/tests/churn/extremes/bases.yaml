# Valid objects of each kind, in which the test replaces one field at a time. NAME becomes a unique name. Fields that are
# missing here are derived from the schemas; a field only needs a value here if validation demands more than its type.
shared:
  - &writes [{apiGroups: [example.com], apiVersions: [v1], resources: [widgets], operations: [CREATE]}]
  - &webhooks [{name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, rules: *writes,
      clientConfig: {service: {namespace: default, name: backend}}}]
  - &probe {httpGet: {port: 80}}
  - &pod
    containers:
      - name: c
        image: nginx
        ports: [{containerPort: 80, name: http}]
        env: [{name: A, valueFrom: {resourceFieldRef: {resource: limits.memory}}}]
        resources: {limits: {memory: 1Gi}, requests: {memory: 1Mi}}
        readinessProbe: *probe
        livenessProbe: *probe
        startupProbe: *probe
        volumeMounts: [{name: v, mountPath: /v}]
    # Without a source, so that each case can add its own.
    volumes: [{name: v}]
    tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}]
    topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: NAME}}}
  - &selector {matchLabels: {app: NAME}}
  - &template {metadata: {labels: {app: NAME}}, spec: *pod}
  - &batch {spec: {restartPolicy: Never, containers: [{name: c, image: nginx}]}}
  - &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  - &ports [{name: http, port: 80, protocol: TCP}]
  - &backends [{name: backend, port: 80}]
  - &route {parentRefs: [{name: gateway}], hostnames: [NAME.test], rules: [{backendRefs: *backends}]}
  - &portRoute {parentRefs: [{name: gateway}], rules: [{backendRefs: *backends}]}
  - &rules [{apiGroups: [""], resources: [pods], verbs: [get]}]
  - &subjects [{kind: User, name: NAME}]
  - &role {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
  - &peers [{ipBlock: {cidr: 172.30.0.0/24}}]

# They exist throughout the test.
fixtures:
  - {kind: Namespace, metadata: {name: extremes}}
  - {kind: Pod, metadata: {name: backend, labels: {app: backend}}, spec: {containers: [{name: c, image: nginx}]}}
  - {kind: Service, metadata: {name: backend}, spec: {type: LoadBalancer, selector: {app: backend}, ports: *ports}}
  - {kind: Deployment, metadata: {name: scaled}, spec: {selector: {matchLabels: {app: scaled}},
      template: {metadata: {labels: {app: scaled}}, spec: {containers: [{name: c, image: nginx}]}}}}
  - {kind: Gateway, metadata: {name: gateway}, spec: {gatewayClassName: svcnet, listeners: [
      {name: http, port: 80, protocol: HTTP}, {name: tcp, port: 7000, protocol: TCP}, {name: udp, port: 7000, protocol: UDP},
      {name: tls, port: 7443, protocol: TLS, tls: {mode: Passthrough}}]}}

bases:
  - {kind: APIService, metadata: {name: v1.NAME.example.com}, spec: {group: NAME.example.com, version: v1, groupPriorityMinimum: 1,
      versionPriority: 1, insecureSkipTLSVerify: true, service: {namespace: default, name: backend}}}
  - {kind: BGPAdvertisement, metadata: {namespace: metallb-system}, spec: {communities: ["1:2"]}}
  - {kind: BGPPeer, metadata: {namespace: metallb-system}, spec: {myASN: 1, peerASN: 2, peerAddress: 172.30.0.100}}
  - {kind: BackendTLSPolicy, spec: {targetRefs: [{group: "", kind: Service, name: backend}],
      validation: {hostname: backend.test, wellKnownCACertificates: System}}}
  - {kind: CSIDriver, spec: {}}
  - {kind: CSINode, spec: {drivers: [{name: example.com, nodeID: a}]}}
  - {kind: CSIStorageCapacity, storageClassName: manual, capacity: 1Gi, nodeTopology: {}}
  - {kind: CertificateSigningRequest, spec: {signerName: kubernetes.io/kube-apiserver-client, usages: [client auth],
      request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHTE1EOENBUUF3RERFS01BZ0dBMVVFQXd3QllUQXFNQVVHQXl0bGNBTWhBSlUzSlN5OEdVOEs0WWJ0UFdQawpzcm5jSTBMRkIzUC91bXJmWnBoNDNvSVVvQUF3QlFZREsyVndBMEVBSkduMlFETHp2RFlEMkxOOFcwZVZGNTcyCnNuejVyd2JWUGZSclRXL1h2MWtGdGV3TWR0TkdQZ09MekRLYVNrL1RBTHJyeWNzUW1kTmV4YkRFZzM1VUJnPT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==}}
  - {kind: ClusterRole, rules: *rules}
  - {kind: ClusterRoleBinding, roleRef: *role, subjects: *subjects}
  - {kind: Community, metadata: {namespace: metallb-system}, spec: {communities: [{name: NAME, value: "1:2"}]}}
  - {kind: ConfigMap, data: {a: b}}
  - {kind: ControllerRevision, revision: 1, data: {spec: {template: {}}}}
  - {kind: CronJob, spec: {schedule: "@every 1s", concurrencyPolicy: Forbid, jobTemplate: {spec: {template: *batch}}}}
  - {kind: CustomResourceDefinition, metadata: {name: NAMEs.example.com}, spec: {group: example.com, scope: Namespaced,
      names: {plural: NAMEs, kind: KNAME}, versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}
  - {kind: DaemonSet, spec: {selector: *selector, template: *template}}
  - {kind: Deployment, spec: {selector: *selector, template: *template}}
  - {kind: EndpointSlice, metadata: {labels: {kubernetes.io/service-name: backend}}, addressType: IPv4, ports: *ports,
      endpoints: [{addresses: [172.30.0.99]}]}
  - {kind: Endpoints, subsets: [{addresses: [{ip: 172.30.0.99}], ports: *ports}]}
  - {kind: Event, involvedObject: {kind: Service, namespace: extremes, name: backend}, reason: nodeAssigned, type: Warning}
  - {kind: GRPCRoute, spec: *route}
  - {kind: Gateway, spec: {gatewayClassName: svcnet, listeners: [{name: http, port: 8080, protocol: HTTP}]}}
  - {kind: GatewayClass, spec: {controllerName: svcnet.io/gateway}}
  - {kind: HTTPRoute, spec: *route}
  - {kind: HorizontalPodAutoscaler, spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: scaled}, maxReplicas: 1}}
  - {kind: IPAddress, metadata: {name: 10.111.255.99}, spec: {parentRef: {group: "", resource: services, namespace: extremes, name: a}}}
  - {kind: IPAddressPool, metadata: {namespace: metallb-system}, spec: {addresses: [172.30.0.224/28]}}
  - {kind: Ingress, spec: {rules: [{host: NAME.test, http: {paths: [
      {path: /, pathType: Prefix, backend: {service: {name: backend, port: {number: 80}}}}]}}]}}
  - {kind: IngressClass, spec: {controller: k8s.io/ingress-nginx}}
  - {kind: Job, spec: {template: *batch}}
  - {kind: Job, spec: {completionMode: Indexed, completions: 2147483647, template: *batch,
      successPolicy: {rules: [{succeededIndexes: "0"}]}}}
  - {kind: Job, spec: {completionMode: Indexed, completions: 2, backoffLimitPerIndex: 1, template: *batch,
      podFailurePolicy: {rules: [{action: Ignore, onExitCodes: {operator: In, values: [1]}}]}}}
  - {kind: L2Advertisement, metadata: {namespace: metallb-system}, spec: {}}
  - {kind: Lease, metadata: {namespace: kube-node-lease}, spec: {holderIdentity: a, leaseDurationSeconds: 40}}
  - {kind: LimitRange, spec: {limits: [{type: Container, max: {memory: 2Gi}}]}}
  - {kind: ListenerSet, spec: {parentRef: {name: gateway}, listeners: [{name: http, port: 8081, protocol: HTTP}]}}
  - {kind: MutatingAdmissionPolicy, spec: {matchConstraints: {resourceRules: *writes}, reinvocationPolicy: Never,
      mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}]}}
  - {kind: MutatingAdmissionPolicyBinding, spec: {policyName: a}}
  - {kind: MutatingWebhookConfiguration, webhooks: *webhooks}
  - {kind: Namespace}
  - {kind: NetworkPolicy, spec: {podSelector: {}, ingress: [{from: *peers, ports: [{port: 80}]}], egress: [{ ports: [{port: 80}]}]}}
  - {kind: Node, status: {addresses: [{type: InternalIP, address: 172.30.0.99}]}}
  - {kind: PersistentVolume, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, storageClassName: manual, hostPath: {path: /nonexistent}}}
  - {kind: PersistentVolumeClaim, spec: *claim}
  - {kind: Pod, metadata: {labels: {app: backend}}, spec: *pod}
  - {kind: Pod, spec: {containers: [{name: c, image: nginx}], initContainers: [
      {name: sidecar, image: pause, restartPolicy: Always, readinessProbe: *probe, livenessProbe: *probe}]}}
  - {kind: PodDisruptionBudget, spec: {selector: {}}}
  - {kind: PodTemplate, template: *template}
  - {kind: PriorityClass, value: 1}
  - {kind: ReferenceGrant, spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: default}], to: [{group: "", kind: Service}]}}
  - {kind: ReplicaSet, spec: {selector: *selector, template: *template}}
  - {kind: ReplicationController, spec: {template: *template}}
  - {kind: ResourceQuota, spec: {hard: {pods: "100"}}}
  - {kind: Role, rules: *rules}
  - {kind: RoleBinding, roleRef: *role, subjects: *subjects}
  - {kind: RuntimeClass, handler: runc}
  - {kind: Secret, data: {a: YQ==}}
  - {kind: Service, spec: {selector: {app: backend}, ports: *ports, sessionAffinity: ClientIP}}
  - {kind: Service, spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {app: backend}, ports: *ports}}
  - {kind: ServiceAccount}
  - {kind: ServiceCIDR, spec: {cidrs: [10.112.0.0/24]}}
  - {kind: ServiceL2Status, metadata: {namespace: metallb-system}}
  - {kind: StatefulSet, spec: {podManagementPolicy: Parallel, replicas: 2, selector: *selector, template: *template}}
  - {kind: StatefulSet, spec: {selector: *selector, template: {metadata: {labels: {app: NAME}}, spec: {containers: [{name: c, image: nginx}]}},
      volumeClaimTemplates: [{metadata: {name: data}, spec: *claim}], persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}}}
  - {kind: StorageClass, provisioner: svcnet.io/local-path}
  - {kind: TCPRoute, spec: *portRoute}
  - {kind: TLSRoute, spec: *route}
  - {kind: UDPRoute, spec: *portRoute}
  - {kind: ValidatingAdmissionPolicy, spec: {matchConstraints: {resourceRules: *writes}, validations: [{expression: "true"}]}}
  - {kind: ValidatingAdmissionPolicyBinding, spec: {policyName: a, validationActions: [Deny]}}
  - {kind: ValidatingWebhookConfiguration, webhooks: *webhooks}
  - {kind: VolumeAttachment, spec: {attacher: example.com, nodeName: a, source: {persistentVolumeName: a}}}
  - {kind: VolumeAttributesClass, driverName: example.com, parameters: {a: b}}
