# A wildcard certificate by DNS-01. The operator stands in for the DNS provider, and there is no name server.
apiVersion: v1
kind: Secret
metadata: {name: svcnet-acme-dns, namespace: kube-system}
stringData: {provider: httpreq, endpoint: "http://$address:9080/dns", nameservers: none, propagation-timeout: "1"}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: sites, namespace: lived-in-shop, annotations: {kubernetes.io/tls-acme: "true"}}
spec:
  ingressClassName: nginx
  tls: [{hosts: ["*.sites.lived-in.test"], secretName: sites-tls}]
  rules:
  - host: "*.sites.lived-in.test"
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: page, port: {number: 80}}}}]}
