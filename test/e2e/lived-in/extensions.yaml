# What operators install. The operator runs outside the cluster, so that it outlasts the failure of any node.
apiVersion: v1
kind: Namespace
metadata: {name: lived-in}
---
apiVersion: v1
kind: Service
metadata: {name: operator, namespace: lived-in}
spec: {ports: [{name: https, port: 443, targetPort: 9443}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: operator, namespace: lived-in, labels: {kubernetes.io/service-name: operator}}
addressType: IPv4
ports: [{name: https, port: 9443}]
endpoints: [{addresses: [$address]}]
---
# The preferred version of both kinds is not the stored one, so that nearly every request needs a conversion.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.lived-in.test}
spec:
  group: lived-in.test
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {caBundle: $ca, service: {namespace: lived-in, name: operator, path: /convert}}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {size: {type: integer}}}
          status: {type: object, properties: {replicas: {type: integer}}}
  - name: v1
    served: true
    storage: false
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {replicas: {type: integer}}}
          status: {type: object, properties: {replicas: {type: integer}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: regions.lived-in.test}
spec:
  group: lived-in.test
  scope: Cluster
  names: {plural: regions, kind: Region}
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {caBundle: $ca, service: {namespace: lived-in, name: operator, path: /convert}}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {size: {type: integer}}}
          status: {type: object, properties: {replicas: {type: integer}}}
  - name: v1
    served: true
    storage: false
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {replicas: {type: integer}}}
          status: {type: object, properties: {replicas: {type: integer}}}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.reports.lived-in.test}
spec:
  group: reports.lived-in.test
  version: v1
  groupPriorityMinimum: 100
  versionPriority: 100
  caBundle: $ca
  service: {namespace: lived-in, name: operator, port: 443}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: lived-in-edit, labels: {rbac.authorization.k8s.io/aggregate-to-edit: "true"}}
rules: [{apiGroups: [lived-in.test, reports.lived-in.test], resources: [widgets, widgets/scale, reports], verbs: ["*"]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: lived-in}
webhooks:
- name: mutate.lived-in.test
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Fail
  clientConfig: {caBundle: $ca, service: {namespace: lived-in, name: operator, path: /mutate}}
  rules: [{apiGroups: ["*"], apiVersions: ["*"], operations: ["*"], resources: ["*/*"]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: lived-in}
webhooks:
- name: validate.lived-in.test
  admissionReviewVersions: [v1]
  sideEffects: None
  failurePolicy: Fail
  clientConfig: {caBundle: $ca, service: {namespace: lived-in, name: operator, path: /validate}}
  rules: [{apiGroups: ["*"], apiVersions: ["*"], operations: ["*"], resources: ["*/*"]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: lived-in}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: ["*"], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: ["*"]}]
  validations:
  - expression: "!has(object.metadata.labels) || !('lived-in.test/retired' in object.metadata.labels)"
    message: the policy forbids this label
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: lived-in}
spec: {policyName: lived-in, validationActions: [Deny]}
