apiVersion: v1
kind: Pod
metadata: {name: confined}
spec:
  securityContext:
    appArmorProfile: {type: RuntimeDefault}
    seccompProfile: {type: RuntimeDefault}
  volumes: [{name: notes, hostPath: {path: /srv/notes, type: DirectoryOrCreate}}]
  containers:
  - name: main
    image: nginx
    imagePullPolicy: Never
    command: [sh, -c, "trap 'echo signal >>/notes/end; exit' TERM; sleep 99999 & wait"]
    volumeMounts: [{name: notes, mountPath: /notes}]
    lifecycle: {preStop: {exec: {command: [sh, -c, "echo hook >>/notes/end"]}}}
