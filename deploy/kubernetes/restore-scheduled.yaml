# A patch that makes restore.yaml use the newest scheduled backup: see docs/operations/kubernetes.md.
- {op: replace, path: /spec/template/spec/containers/0/args/1, value: /backups}
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: backups, mountPath: /backups, readOnly: true}
- op: add
  path: /spec/template/spec/volumes/-
  value: {name: backups, persistentVolumeClaim: {claimName: quorate-backups}}
