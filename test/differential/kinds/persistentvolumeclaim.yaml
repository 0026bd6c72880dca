path: /api/v1/namespaces/default/persistentvolumeclaims
common: {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: s}}
objects:
  - {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
values:
  spec.accessModes: [[], null, [x], [ReadWriteMany], [ReadWriteOnce, ReadOnlyMany], [ReadWriteOncePod, ReadWriteOnce]]
  spec.resources: [{}, {requests: {storage: 2Gi}}, {requests: {storage: -1}}, {requests: {storage: 0}}]
  spec.storageClassName: ['', a, A_b, null]
  spec.volumeMode: [Block, x, null]
  spec.volumeName: [v, '']
  spec.selector: [{matchLabels: {a: b}}, {matchLabels: {a: b c}}]
  spec.volumeAttributesClassName: [a, A]
  spec.dataSource: [{kind: PersistentVolumeClaim, name: a}, {kind: Secret, name: a}, {kind: PersistentVolumeClaim}]
  spec.dataSourceRef: [{kind: PersistentVolumeClaim, name: a}, {apiGroup: a.example, kind: B, name: a}, {kind: Secret, name: a},
    {kind: PersistentVolumeClaim, name: a, namespace: b}]
