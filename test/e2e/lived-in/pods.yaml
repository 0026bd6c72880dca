# A node has rules for policies only while one of its pods is isolated.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: isolated, namespace: lived-in-closed}
spec:
  selector: {matchLabels: {app: isolated}}
  template:
    metadata: {labels: {app: isolated}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: idle, image: "$image", imagePullPolicy: IfNotPresent}]
