# All three services are headless: a name resolves to the pods, and Quorate's clients try each pod.

# The servers discover each other through this service, even before they are ready.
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
# For cp clients: the servers that can reach a majority.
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
# For ap clients: all servers, because ap does not need a majority.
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
