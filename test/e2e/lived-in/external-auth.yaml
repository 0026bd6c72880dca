apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: members, namespace: lived-in-shop}
spec:
  parentRefs: [{name: front}]
  rules:
  - matches: [{path: {value: /members}}]
    filters:
    - type: ExternalAuth
      externalAuth: {protocol: HTTP, backendRef: {name: page, port: 80}, http: {path: /authorize}}
    backendRefs: [{name: page, port: 80}]
