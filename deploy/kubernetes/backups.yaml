# Hourly backups, with an access token that can do nothing else. See docs/operations/backups.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: quorate-backups
spec:
  # Set a storageClassName whose volumes outlive the machines, and that every zone can mount.
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 2Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: quorate-backup
spec:
  schedule: "17 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A backup that hangs must not keep the next one from starting.
      activeDeadlineSeconds: 1800
      template:
        spec:
          restartPolicy: OnFailure
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: quorate
              args:
                - backup
                - /backups
                - --endpoints=https://quorate-cp:7401
                - --tls-roots=/secrets/ca.crt
                - --credential-file=/secrets/backup.token
              # Verifying a backup loads its table.
              resources:
                requests: {cpu: 10m, memory: 64Mi}
                limits: {memory: 512Mi}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: secrets, mountPath: /secrets, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: quorate-backups}
            - name: secrets
              secret:
                secretName: quorate
                defaultMode: 0440
                items:
                  - {key: ca.crt, path: ca.crt}
                  - {key: backup.token, path: backup.token}
