apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: blog, namespace: lived-in-shop, annotations: {kubernetes.io/tls-acme: "true"}}
spec:
  ingressClassName: nginx
  tls: [{hosts: [blog.lab.home.arpa], secretName: blog-tls}]
  rules:
  - host: blog.lab.home.arpa
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: page, port: {number: 80}}}}]}
