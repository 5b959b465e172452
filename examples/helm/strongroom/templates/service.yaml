apiVersion: v1
kind: Service
metadata:
  {{- include "strongroom.metadata" . | nindent 2 }}
spec:
  # Clients and hosts connect to each pod by its name, and fail over by themselves.
  clusterIP: None
  # Pods must find each other before they are ready. Without a quorum no pod is ready, but each still signs.
  publishNotReadyAddresses: true
  selector:
    {{- include "strongroom.selector" . | nindent 4 }}
  ports:
    - name: strongroom
      port: 9466
    - name: metrics
      port: 9465
