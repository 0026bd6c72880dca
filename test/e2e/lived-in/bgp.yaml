apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lived-in-routed, namespace: metallb-system}
spec: {addresses: [10.46.0.1-10.46.0.254], autoAssign: false}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: lived-in, namespace: metallb-system}
spec: {myASN: 64500, peerASN: 64501, peerAddress: $router, enableGracefulRestart: true, nodeSelectors: $router_nodes}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: lived-in, namespace: metallb-system}
spec: {ipAddressPools: [lived-in-routed]}
---
apiVersion: v1
kind: Service
metadata: {name: routed, namespace: lived-in-shop, annotations: {metallb.io/loadBalancerIPs: 10.46.0.254}}
spec: {type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{name: http, port: 80, targetPort: 9080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: routed, namespace: lived-in-shop, labels: {kubernetes.io/service-name: routed}}
addressType: IPv4
ports: [{name: http, port: 9080}]
endpoints: [{addresses: [$address]}]
