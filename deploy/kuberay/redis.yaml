# Holds the Ray head's cluster metadata, so that the head pod can be replaced. It holds no messages.
# Delete it only after the RayCluster is gone, because KubeRay's clean-up job connects to it.
apiVersion: v1
kind: Service
metadata: {name: trilogue-redis}
spec:
  selector: {app: trilogue-redis}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: trilogue-redis}
spec:
  serviceName: trilogue-redis
  selector: {matchLabels: {app: trilogue-redis}}
  template:
    metadata: {labels: {app: trilogue-redis}}
    spec:
      containers:
      - name: redis
        image: redis:7.4
        args: [--appendonly, "yes", --requirepass, $(PASSWORD)]
        env: [{name: PASSWORD, valueFrom: {secretKeyRef: {name: trilogue, key: auth_token}}}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 1Gi}}
