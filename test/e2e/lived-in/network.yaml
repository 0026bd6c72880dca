# The opt-in features of the network. Their backend is the operator's web page.
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lived-in, namespace: metallb-system}
spec:
  addresses: [$network.160-$network.169]
  # The Services of a test get their addresses from the test's own pools.
  serviceAllocation: {priority: 1, namespaces: [lived-in-shop, ingress-nginx, kube-system]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lived-in, namespace: metallb-system}
spec: {ipAddressPools: [lived-in]}
---
apiVersion: v1
kind: Service
metadata:
  name: page
  namespace: lived-in-shop
  annotations:
    svcnet.io/hostname: "page.local,page.lab.home.arpa"
    metallb.io/loadBalancerIPs: $network.169
    lbipam.cilium.io/sharing-key: page
spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{name: http, port: 80, targetPort: 9080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: page, namespace: lived-in-shop, labels: {kubernetes.io/service-name: page}}
addressType: IPv4
ports: [{name: http, port: 9080}]
endpoints: [{addresses: [$address]}]
---
apiVersion: v1
kind: Service
metadata:
  name: annex
  namespace: lived-in-shop
  annotations: {kube-vip.io/loadbalancerIPs: $network.169, lbipam.cilium.io/sharing-key: page}
spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{name: http, port: 81, targetPort: 9080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: annex, namespace: lived-in-shop, labels: {kubernetes.io/service-name: annex}}
addressType: IPv4
ports: [{name: http, port: 9080}]
endpoints: [{addresses: [$address]}]
---
apiVersion: v1
kind: Service
metadata: {name: door, namespace: lived-in-shop}
spec:
  type: LoadBalancer
  loadBalancerClass: svcnet.io/node
  allocateLoadBalancerNodePorts: false
  ports: [{name: http, port: 9180, targetPort: 9080}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: door, namespace: lived-in-shop, labels: {kubernetes.io/service-name: door}}
addressType: IPv4
ports: [{name: http, port: 9080}]
endpoints: [{addresses: [$address]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: front, namespace: lived-in-shop, annotations: {kubernetes.io/tls-acme: "true"}}
spec:
  gatewayClassName: svcnet
  addresses: [{value: $network.168}]
  listeners:
  - {name: http, hostname: front.lab.home.arpa, port: 80, protocol: HTTP}
  - {name: https, hostname: front.lab.home.arpa, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: front-tls}]}}
  - {name: tcp, port: 9280, protocol: TCP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: front, namespace: lived-in-shop}
spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: page, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: front, namespace: lived-in-shop}
spec: {parentRefs: [{name: front, sectionName: tcp}], rules: [{backendRefs: [{name: page, port: 80}]}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data:
  lived-in.override: |
    hosts {
      $address operator.lived-in.test
      fallthrough
    }
    rewrite name page.lived-in.test page.lived-in-shop.svc.cluster.local
  secure.server: |
    secure.lived-in.test {
      forward . tls://$address:8853 {
        tls /etc/coredns/custom/ca.crt
      }
    }
binaryData:
  ca.crt: $ca
