path: /apis/storage.k8s.io/v1/volumeattributesclasses
common: {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: s}}
objects:
  - {driverName: a.example, parameters: {a: b}}
values:
  driverName: [b.example, A.example/b, a b, a*64, '']
  parameters: [{a: c}, {a: b, c: d}, {'': a}, {}, null]
