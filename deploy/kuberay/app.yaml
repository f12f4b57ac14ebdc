# The workers of your application. They have their own pods, so a worker that runs out of memory harms no store.
apiVersion: apps/v1
kind: Deployment
metadata: {name: trilogue-app}
spec:
  replicas: 2
  minReadySeconds: 30 # a worker has no readiness probe, so give a new one time to start before an old one stops
  selector: {matchLabels: {app: trilogue-app}}
  template:
    metadata: {labels: {app: trilogue-app}}
    spec:
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, nodeTaintsPolicy: Honor,
         labelSelector: {matchLabels: {app: trilogue-app}}, matchLabelKeys: [pod-template-hash]}
      enableServiceLinks: false
      containers:
      - name: app
        image: trilogue:0.10.0
        command: [trilogue, handlers, run, "app:app"]
        env:
        - {name: TRILOGUE_ADDRESS, value: "trilogue:20000,trilogue:20001,trilogue:20002"}
        - {name: TRILOGUE_TOKEN_FILE, value: /var/run/secrets/trilogue/token}
        resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 2Gi}}
        volumeMounts: [{name: secrets, mountPath: /var/run/secrets/trilogue, readOnly: true}]
      volumes: [{name: secrets, secret: {secretName: trilogue, items: [{key: token, path: token}]}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: trilogue-app}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: trilogue-app}}
