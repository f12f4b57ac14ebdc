# Serves all metrics at one address, without Ray's token. deploy/prometheus.yml scrapes it.
apiVersion: apps/v1
kind: Deployment
metadata: {name: trilogue-metrics}
spec:
  replicas: 1
  selector: {matchLabels: {app: trilogue-metrics}}
  template:
    metadata: {labels: {app: trilogue-metrics}}
    spec:
      enableServiceLinks: false
      containers:
      - name: metrics
        image: trilogue:0.10.0
        command: [trilogue, metrics, --listen, "0.0.0.0:9464"]
        env:
        - {name: TRILOGUE_ADDRESS, value: "trilogue:20000,trilogue:20001,trilogue:20002"}
        - {name: TRILOGUE_TOKEN_FILE, value: /var/run/secrets/trilogue/token}
        readinessProbe: {tcpSocket: {port: 9464}, periodSeconds: 5}
        resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 2Gi}}
        volumeMounts: [{name: secrets, mountPath: /var/run/secrets/trilogue, readOnly: true}]
      volumes: [{name: secrets, secret: {secretName: trilogue, items: [{key: token, path: token}]}}]
---
apiVersion: v1
kind: Service
metadata: {name: trilogue-metrics}
spec:
  selector: {app: trilogue-metrics}
  ports: [{name: http, port: 9464}]
