path: /api/v1/persistentvolumes
common: {apiVersion: v1, kind: PersistentVolume, metadata: {name: s}}
objects:
  - {spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, csi: {driver: a.example, volumeHandle: a}}}
values:
  spec.accessModes: [[], [x], [ReadWriteMany], [ReadWriteOncePod, ReadWriteOnce]]
  spec.capacity: [{storage: 2Gi}, {storage: '0'}, {cpu: '1'}]
  spec.csi.driver: [b.example, a_b, a*64, '']
  spec.csi.volumeHandle: [b, '']
  spec.csi.controllerExpandSecretRef: [{name: a, namespace: b}, {name: c, namespace: b}, {name: a}]
  spec.csi.nodeExpandSecretRef: [{name: a, namespace: b}, {name: A, namespace: b}]
  spec.nodeAffinity:
    - {required: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Exists}]}]}}
    - {required: {nodeSelectorTerms: [{matchExpressions: [{key: b, operator: Exists}]}]}}
  spec.persistentVolumeReclaimPolicy: [Delete, x]
  spec.volumeAttributesClassName: [a, b, A, '']
  spec.volumeMode: [Block, x]
