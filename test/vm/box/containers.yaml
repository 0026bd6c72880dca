apiVersion: v1
kind: Pod
metadata: {name: limited, labels: {app: limited}}
spec:
  containers:
  - name: web
    image: nginx
    imagePullPolicy: Never
    resources: {limits: {memory: 64Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: limited}
spec:
  clusterIP: 10.96.0.81
  selector: {app: limited}
  ports: [{port: 80}]
