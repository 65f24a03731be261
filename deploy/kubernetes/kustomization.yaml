# Three servers with TLS and access tokens. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [statefulset.yaml, services.yaml, disruption-budget.yaml, network-policy.yaml, backups.yaml]

images:
  # Add newName, with the registry to which you have pushed the image.
  - {name: quorate, newTag: 0.8.0}

replicas:
  - {name: quorate, count: 3}

# The pods get a change when the script `rollout` restarts them.
configMapGenerator:
  - name: quorate
    literals:
      # After the first start, add the id that `quorate cluster` shows, so that the pods never
      # bootstrap a new cluster after losing their volumes.
      - QUORATE_CLUSTER_ID=
      # A restore writes to the next numbered directory, and leaves this one unchanged.
      - QUORATE_DATA=/data/1

# Each server needs a machine of its own. For a trial on fewer machines, uncomment these lines.
#patches:
#  - target: {kind: StatefulSet, name: quorate}
#    patch: '[{"op": "remove", "path": "/spec/template/spec/affinity"}]'
