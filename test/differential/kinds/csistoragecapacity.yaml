path: /apis/storage.k8s.io/v1/namespaces/default/csistoragecapacities
common: {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: s}}
objects:
  - {storageClassName: a}
  - {storageClassName: a, capacity: 1Gi, nodeTopology: {matchLabels: {a: b}}}
values:
  storageClassName: [b, A, '']
  capacity: [2Gi, 1024Mi, '0', '-1', x]
  maximumVolumeSize: [1Gi, '-1']
  nodeTopology: [null, {matchLabels: {a: c}}, {matchLabels: {a: b c}}, {matchExpressions: [{key: a, operator: Exists}]},
    {matchExpressions: [{key: a, operator: In}]}]
