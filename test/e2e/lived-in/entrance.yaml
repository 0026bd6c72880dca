apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: lived-in-private, annotations: {metallb.io/loadBalancerIPs: $network.167}}
spec: {controller: svcnet.io/entrance}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: admin, namespace: lived-in-shop}
spec:
  ingressClassName: lived-in-private
  rules:
  - host: admin.lab.home.arpa
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: page, port: {number: 80}}}}]}
