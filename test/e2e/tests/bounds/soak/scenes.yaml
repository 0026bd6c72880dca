# The objects of the soak. The objects of a scene are created and deleted together, each time with a new name. Every stored kind
# must be in a scene. The namespace defaults to `soak`, and the name to $NAME. These words are replaced:
#
#   $NAME      a unique name
#   $ADDRESS   a unique address in 198.18.0.0/16, which nothing answers
#   $SUBNET    its /30 network
#   $REPLICAS  1 for every tenth name, else 0. These pods stay pending
#
# $CERTIFICATE, $PRIVATE_KEY and $REQUEST become a certificate, its key, and a signing request in Base64.
#
# `processed` points to a field of the scene's last object that a role or controller sets. `traffic` is sent for each name.
# `lingers` marks objects that a controller releases only periodically.
shared:
  - &ports [{name: http, port: 80}]
  - &backends [{name: backend, port: 80}]
  - &route {parentRefs: [{name: gateway, sectionName: http}], hostnames: [$NAME.test], rules: [{backendRefs: *backends}]}
  - &selector {matchLabels: {app: $NAME}}
  - &pending {nodeSelector: {pool: none}, containers: [{name: c, image: nginx}]}
  - &template {metadata: {labels: {app: $NAME}}, spec: *pending}
  - &job {parallelism: $REPLICAS, template: {spec: {restartPolicy: Never, nodeSelector: {pool: none}, containers: [{name: c, image: nginx}]}}}
  - &writes [{apiGroups: [example.com], apiVersions: [v1], resources: [$NAME], operations: [CREATE]}]
  - &webhooks [{name: $NAME.example.com, admissionReviewVersions: [v1], sideEffects: None, rules: *writes,
      matchConditions: [{name: a, expression: "request.name == '$NAME'"}], clientConfig: {service: {namespace: soak, name: $NAME}}}]
  - &rules [{apiGroups: [""], resources: [pods], resourceNames: [$NAME], verbs: [get]}]
  - &subjects [{kind: ServiceAccount, namespace: soak, name: $NAME}]
  - &metallb {namespace: metallb-system}

# They exist throughout the test.
fixtures:
  - {kind: Namespace, metadata: {name: soak}}
  - {kind: IPAddressPool, metadata: {name: soak, namespace: metallb-system},
      spec: {addresses: [198.19.0.0/16], avoidBuggyIPs: true, serviceAllocation: {priority: 1, namespaces: [soak]}}}
  - {kind: L2Advertisement, metadata: {name: soak, namespace: metallb-system}, spec: {ipAddressPools: [soak]}}
  - {kind: BGPAdvertisement, metadata: {name: soak, namespace: metallb-system}, spec: {ipAddressPools: [soak]}}
  - {kind: Pod, metadata: {name: backend, labels: {app: backend}}, spec: {nodeName: n2, containers: [{name: c, image: nginx}]}}
  - {kind: Service, metadata: {name: backend}, spec: {selector: {app: backend}, ports: *ports}}
  - {kind: Service, metadata: {name: members}, spec: {selector: {app: member}, ports: *ports}}
  - {kind: NetworkPolicy, metadata: {name: backend}, spec: {podSelector: {matchLabels: {app: backend}},
      ingress: [{ports: [{port: 80}]}, {from: [{podSelector: {matchLabels: {app: member}}}, {namespaceSelector: {matchLabels: {team: a}}}]}]}}
  - {kind: Gateway, metadata: {name: gateway}, spec: {gatewayClassName: svcnet, addresses: [{value: 198.19.255.1}],
      allowedListeners: {namespaces: {from: Same}}, listeners: [
        {name: http, port: 80, protocol: HTTP}, {name: tcp, port: 7000, protocol: TCP}, {name: udp, port: 7000, protocol: UDP},
        {name: tls, port: 7443, protocol: TLS, tls: {mode: Passthrough}}]}}
  - {kind: CustomResourceDefinition, metadata: {name: gadgets.soak.test}, spec: {group: soak.test, scope: Namespaced,
      names: {plural: gadgets, kind: Gadget}, versions: [{name: v1, served: true, storage: true,
        schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}

scenes:
  - lingers: true
    processed: /status/conditions/0
    objects:
      - {kind: IPAddress, metadata: {name: $ADDRESS}, spec: {parentRef: {group: example.com, resource: things, name: $NAME}}}
      - {kind: ServiceCIDR, spec: {cidrs: [$SUBNET]}}
  - traffic: Service
    objects:
      - {kind: Service, spec: {selector: {app: backend}, ports: *ports}}
  - processed: /status/loadBalancer/ingress/0
    traffic: Service
    objects:
      - {kind: Service, metadata: {annotations: {svcnet.io/hostname: "$NAME.local,$NAME.lab.home.arpa"}},
          spec: {type: LoadBalancer, selector: {app: backend}, ports: *ports}}
  - traffic: Dns
    objects:
      - {kind: Service, spec: {clusterIP: None, ports: *ports}}
      - {kind: Endpoints, subsets: [{addresses: [{ip: $ADDRESS}], ports: *ports}]}
      - {kind: EndpointSlice, metadata: {labels: {kubernetes.io/service-name: $NAME}}, addressType: IPv4, ports: *ports,
          endpoints: [{addresses: [$ADDRESS], hostname: $NAME}]}
  - traffic: Ingress
    objects:
      - {kind: Secret, type: kubernetes.io/tls, stringData: {tls.crt: $CERTIFICATE, tls.key: $PRIVATE_KEY}}
      - {kind: Ingress, spec: {ingressClassName: nginx, tls: [{hosts: [$NAME.lab.home.arpa], secretName: $NAME}], rules: [
          {host: $NAME.lab.home.arpa, http: &paths {paths: [{path: /, pathType: Prefix, backend: {service: {name: backend, port: {number: 80}}}}]}},
          {host: $NAME.test, http: *paths}]}}
  - processed: /status/conditions/0/observedGeneration
    objects:
      - {kind: IngressClass, spec: {controller: k8s.io/ingress-nginx}}
      - {kind: GatewayClass, spec: {controllerName: svcnet.io/gateway}}
  - processed: /status/addresses/0
    objects:
      - {kind: Gateway, spec: {gatewayClassName: svcnet, listeners: [{name: http, hostname: $NAME.test, port: 8080, protocol: HTTP}]}}
  - processed: /status/listeners/0
    objects:
      - {kind: ListenerSet, spec: {parentRef: {name: gateway}, listeners: [{name: http, hostname: $NAME.test, port: 80, protocol: HTTP}]}}
  - processed: /status/parents/0
    traffic: Gateway
    objects:
      - {kind: ReferenceGrant, spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: $NAME}], to: [{group: "", kind: Service}]}}
      - {kind: HTTPRoute, spec: *route}
  - processed: /status/parents/0
    objects:
      - {kind: ConfigMap, data: {ca.crt: $CERTIFICATE}}
      - {kind: BackendTLSPolicy, spec: {targetRefs: [{group: "", kind: Service, name: members}],
          validation: {hostname: $NAME.test, caCertificateRefs: [{group: "", kind: ConfigMap, name: $NAME}]}}}
      - {kind: GRPCRoute, spec: {parentRefs: [{name: gateway, sectionName: http}], hostnames: [$NAME.test], rules: [{backendRefs: [{name: members, port: 80}]}]}}
  - processed: /status/parents/0
    objects:
      - {kind: TCPRoute, spec: {parentRefs: [{name: gateway, sectionName: tcp}], rules: [{backendRefs: *backends}]}}
      - {kind: UDPRoute, spec: {parentRefs: [{name: gateway, sectionName: udp}], rules: [{backendRefs: *backends}]}}
      - {kind: TLSRoute, spec: {parentRefs: [{name: gateway, sectionName: tls}], hostnames: [$NAME.test], rules: [{backendRefs: *backends}]}}
  - objects:
      - {kind: NetworkPolicy, spec: {podSelector: {matchLabels: {app: backend}},
          ingress: [{from: [{ipBlock: {cidr: $SUBNET}}, {podSelector: *selector}], ports: [{port: 81}]}]}}
  - processed: /status/availableIPv4
    objects:
      - {kind: Community, metadata: *metallb, spec: {communities: [{name: $NAME, value: "1:2"}]}}
      - {kind: L2Advertisement, metadata: *metallb, spec: {ipAddressPools: [$NAME]}}
      - {kind: BGPAdvertisement, metadata: *metallb, spec: {ipAddressPools: [$NAME], communities: [$NAME]}}
      - {kind: ServiceL2Status, metadata: *metallb}
      - {kind: IPAddressPool, metadata: *metallb, spec: {addresses: [$SUBNET], autoAssign: false}}
  - objects:
      - {kind: BGPPeer, metadata: *metallb, spec: {myASN: 64500, peerASN: 64502, peerAddress: $ADDRESS}}
  - processed: /spec/podCIDR
    objects:
      - {kind: Lease, metadata: {namespace: kube-node-lease}, spec: {holderIdentity: $NAME, leaseDurationSeconds: 3600}}
      - {kind: Pod, metadata: {labels: {app: member}}, spec: {nodeName: $NAME, containers: [{name: c, image: nginx}]},
          status: {phase: Running, podIP: $ADDRESS, podIPs: [{ip: $ADDRESS}], conditions: [{type: Ready, status: "True"}]}}
      - {kind: Node, status: {addresses: [{type: InternalIP, address: $ADDRESS}], conditions: [{type: Ready, status: "True"}]}}
  - objects:
      - {kind: Namespace, metadata: {labels: {team: a}}}
  - processed: /status/observedGeneration
    objects:
      - {kind: ReplicationController, spec: {replicas: $REPLICAS, template: {metadata: {labels: {rc: $NAME}}, spec: *pending}}}
      - {kind: ReplicaSet, spec: {replicas: $REPLICAS, selector: *selector, template: *template}}
  - processed: /status/observedGeneration
    objects:
      - {kind: HorizontalPodAutoscaler, spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: $NAME}, maxReplicas: 1}}
      - {kind: PodDisruptionBudget, spec: {selector: *selector, maxUnavailable: 1}}
      - {kind: Deployment, spec: {replicas: $REPLICAS, selector: *selector, template: *template}}
  - processed: /status/observedGeneration
    objects:
      - {kind: ControllerRevision, revision: 1, data: {}}
      - {kind: DaemonSet, spec: {selector: {matchLabels: {daemon: $NAME}}, template: {metadata: {labels: {daemon: $NAME}}, spec: *pending}}}
      - {kind: StatefulSet, spec: {replicas: $REPLICAS, selector: *selector, template: *template}}
  - processed: /status/startTime
    objects:
      - {kind: CronJob, spec: {schedule: "@yearly", jobTemplate: {spec: *job}}}
      - {kind: Job, spec: *job}
  - processed: /spec/volumeName
    objects:
      - {kind: StorageClass, provisioner: kubernetes.io/no-provisioner}
      - {kind: PersistentVolume, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, storageClassName: $NAME, hostPath: {path: /nonexistent}}}
      - {kind: PersistentVolumeClaim, spec: {accessModes: [ReadWriteOnce], storageClassName: $NAME, resources: {requests: {storage: 1Gi}}}}
  - processed: /status/hard
    objects:
      - {kind: LimitRange, spec: {limits: [{type: Container, max: {memory: 2Gi}}]}}
      - {kind: ResourceQuota, spec: {hard: {pods: "1000"}}}
  - objects:
      - {kind: ServiceAccount}
      - {kind: Role, rules: *rules}
      - {kind: RoleBinding, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: $NAME}, subjects: *subjects}
      - {kind: ClusterRole, rules: *rules}
      - {kind: ClusterRoleBinding, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: $NAME}, subjects: *subjects}
  - objects:
      - {kind: MutatingWebhookConfiguration, webhooks: *webhooks}
      - {kind: ValidatingWebhookConfiguration, webhooks: *webhooks}
  - objects:
      - {kind: MutatingAdmissionPolicy, spec: {matchConstraints: {resourceRules: *writes}, reinvocationPolicy: Never,
          mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{metadata: Object.metadata{labels: {'a': '$NAME'}}}"}}]}}
      - {kind: MutatingAdmissionPolicyBinding, spec: {policyName: $NAME}}
      - {kind: ValidatingAdmissionPolicy, spec: {matchConstraints: {resourceRules: *writes}, validations: [{expression: "request.name.matches('$NAME')"}]}}
      - {kind: ValidatingAdmissionPolicyBinding, spec: {policyName: $NAME, validationActions: [Deny]}}
  - processed: /status/acceptedNames/plural
    traffic: CustomKind
    objects:
      - {kind: CustomResourceDefinition, metadata: {name: $NAMEs.example.com}, spec: {group: example.com, scope: Namespaced,
          names: {plural: $NAMEs, kind: K$NAME}, versions: [{name: v1, served: true, storage: true,
            schema: {openAPIV3Schema: {type: object, properties: {a: {type: string, pattern: $NAME}}}}}]}}
  - objects:
      - {apiVersion: soak.test/v1, kind: Gadget, spec: {name: $NAME}}
  - processed: /status/conditions/0
    objects:
      - {kind: APIService, metadata: {name: v1.$NAME.example.com}, spec: {group: $NAME.example.com, version: v1, groupPriorityMinimum: 1,
          versionPriority: 1, insecureSkipTLSVerify: true, service: {namespace: soak, name: $NAME}}}
  - objects:
      - {kind: CertificateSigningRequest, spec: {signerName: kubernetes.io/kube-apiserver-client, usages: [client auth], request: $REQUEST}}
      - {kind: Event, involvedObject: {kind: Service, namespace: soak, name: $NAME}, reason: Soak, type: Normal}
      - {kind: PodTemplate, template: *template}
      - {kind: PriorityClass, value: 1}
      - {kind: RuntimeClass, handler: runc}
      - {kind: CSIDriver, spec: {}}
      - {kind: CSINode, spec: {drivers: [{name: example.com, nodeID: $NAME}]}}
      - {kind: CSIStorageCapacity, storageClassName: $NAME, capacity: 1Gi, nodeTopology: {}}
      - {kind: VolumeAttachment, spec: {attacher: example.com, nodeName: $NAME, source: {persistentVolumeName: $NAME}}}
      - {kind: VolumeAttributesClass, driverName: example.com, parameters: {name: $NAME}}
