# The HTTP gateway, with the console. It verifies JWTs with `http_key` from the Secret.
# It serves plain HTTP inside the cluster, so expose it only through an Ingress with TLS.
apiVersion: apps/v1
kind: Deployment
metadata: {name: trilogue-gateway}
spec:
  replicas: 2
  selector: {matchLabels: {app: trilogue-gateway}}
  template:
    metadata: {labels: {app: trilogue-gateway}}
    spec:
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, nodeTaintsPolicy: Honor,
         labelSelector: {matchLabels: {app: trilogue-gateway}}, matchLabelKeys: [pod-template-hash]}
      enableServiceLinks: false
      containers:
      - name: gateway
        image: trilogue:0.10.0
        command: [trilogue, gateway, --listen, 0.0.0.0, --certificate, "off", --key, /var/run/secrets/trilogue/http_key]
        env:
        - {name: TRILOGUE_ADDRESS, value: "trilogue:20000,trilogue:20001,trilogue:20002"}
        - {name: TRILOGUE_TOKEN_FILE, value: /var/run/secrets/trilogue/token}
        readinessProbe: {httpGet: {path: /healthz, port: 4437}, periodSeconds: 5, timeoutSeconds: 5}
        resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 2Gi}}
        volumeMounts: [{name: secrets, mountPath: /var/run/secrets/trilogue, readOnly: true}]
      volumes: [{name: secrets, secret: {secretName: trilogue, items: [{key: token, path: token}, {key: http_key, path: http_key}]}}]
---
apiVersion: v1
kind: Service
metadata: {name: trilogue-gateway}
spec:
  selector: {app: trilogue-gateway}
  ports: [{name: http, port: 4437}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: trilogue-gateway}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: trilogue-gateway}}
