path: /apis/storage.k8s.io/v1/volumeattachments
common: {apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {name: s}}
objects:
  - {spec: {attacher: a.example, nodeName: a, source: {persistentVolumeName: v}}}
  - {spec: {attacher: a.example, nodeName: a,
      source: {inlineVolumeSpec: {accessModes: [ReadWriteOnce], csi: {driver: a.example, volumeHandle: a}}}}}
values:
  spec.attacher: [b.example, A.Example, a_b, a*63, a*64, '']
  spec.nodeName: [b, A, '']
  spec.source: [{}, {persistentVolumeName: w}, {inlineVolumeSpec: {}}]
  spec.source.persistentVolumeName: [w, A, '', null]
  spec.source.inlineVolumeSpec.capacity: [{storage: 1Gi}]
  spec.source.inlineVolumeSpec.persistentVolumeReclaimPolicy: [Retain, Delete]
  spec.source.inlineVolumeSpec.volumeMode: [Filesystem, Block]
  status: [{attached: true}]
