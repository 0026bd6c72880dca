# The operator stands in for the DNS provider, and there is no name server.
apiVersion: v1
kind: Secret
metadata: {name: svcnet-acme-dns, namespace: kube-system}
stringData: {provider: httpreq, endpoint: "http://$address:9080/dns", nameservers: none, propagation-timeout: "1"}
