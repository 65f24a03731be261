apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate
  # quorate-1 is node 1.
  ordinals: {start: 1}
  # A server cannot become ready without a quorum, so the pods have to start together.
  podManagementPolicy: Parallel
  # With that policy, a rolling update stops a pod even while another one is down. The script
  # `rollout` evicts the pods instead, which respects the disruption budget.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app.kubernetes.io/name: quorate}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorate}
    spec:
      automountServiceAccountToken: false
      # Kubernetes would add variables that begin with QUORATE_.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # If two of three voters shared a machine, losing that machine would lose the quorum.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: quorate}
      # DoNotSchedule would exclude machines without a zone label, and would keep a server from
      # being replaced in another zone while its own zone is down.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: quorate}
      containers:
        - name: quorate
          image: quorate
          args:
            - serve
            - --name=$(POD)
            - --seeds=quorate-1.quorate:7501,quorate-2.quorate:7501,quorate-3.quorate:7501
            - --replace
            - --advertise-peer=$(POD).quorate:7501
            - --advertise-http=https://$(POD).quorate.$(NAMESPACE).svc:7401
            - --drain-ms=3000
            - --idle-when-removed
            - --tls-cert=/secrets/tls.crt
            - --tls-key=/secrets/tls.key
            - --peer-cert=/secrets/tls.crt
            - --peer-key=/secrets/tls.key
            - --peer-ca=/secrets/ca.crt
            - --cluster-key-file=/secrets/cluster.key
            - --initial-credentials=/secrets/initial-credentials
          envFrom:
            - configMapRef: {name: quorate}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: QUORATE_MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory}}}
            # For commands in `kubectl exec`.
            - {name: QUORATE_ENDPOINTS, value: "https://localhost:7401"}
            - {name: QUORATE_TLS_ROOTS, value: /secrets/ca.crt}
          ports:
            - {name: https, containerPort: 7401}
            - {name: peer, containerPort: 7501}
          # A server is ready when it is a voter and can reach a majority. The disruption budget
          # relies on this.
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 1
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 512Mi}
            limits: {memory: 512Mi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: quorate, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
