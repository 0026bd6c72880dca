# A wildcard certificate by DNS-01.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: sites, namespace: lived-in-shop, annotations: {kubernetes.io/tls-acme: "true"}}
spec:
  ingressClassName: nginx
  tls: [{hosts: ["*.sites.lived-in.test"], secretName: sites-tls}]
  rules:
  - host: "*.sites.lived-in.test"
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: page, port: {number: 80}}}}]}
