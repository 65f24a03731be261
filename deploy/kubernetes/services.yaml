# All three have no address of their own: a name leads to the pods, and our clients try each of them.

# The nodes find each other here, also before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: peer, port: 7501}
---
# For clients of cp: the nodes that reach a majority.
apiVersion: v1
kind: Service
metadata:
  name: quorate-cp
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: https, port: 7401}
---
# For clients of ap: all nodes, since ap also answers without a majority.
apiVersion: v1
kind: Service
metadata:
  name: quorate-ap
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: quorate}
  ports:
    - {name: https, port: 7401}
