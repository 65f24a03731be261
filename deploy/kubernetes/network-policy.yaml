# Limits who can connect to the servers. It has no effect unless the cluster's network plugin
# enforces network policies. The kubelet's probes are always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: quorate}
  policyTypes: [Ingress]
  ingress:
    # Only servers reach the peer port.
    - ports:
        - {port: 7501, protocol: TCP}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: quorate}
    # Clients, agents and Prometheus run in this namespace, or in one that has this label.
    - ports:
        - {port: 7401, protocol: TCP}
      from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {quorate-client: "true"}
