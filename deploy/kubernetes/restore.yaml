# Creates the first server of a new cluster from the volume of a survivor, or from a backup: see
# docs/operations/kubernetes.md. It is not part of `kubectl apply -k`. Use the image of kustomization.yaml.
apiVersion: batch/v1
kind: Job
metadata:
  name: quorate-restore
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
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
        - name: restore
          image: quorate:0.8.0
          args: [restore, --from=/data/1, --data=/data/2, --name=quorate-1, --peer=quorate-1.quorate:7501]
          # A backup arrives through `kubectl attach`, because `kubectl cp` needs tar in the image.
          stdin: true
          stdinOnce: true
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-quorate-1}
