# A Ray cluster of three pods with a disk each, and trilogue on it. How to use it: docs/operations.md, "Kubernetes".
#
# Each worker has a group of its own. KubeRay's workers are no StatefulSet: all pods of a group want the same claim, and a volume
# that is made for a pod ends with it. The only pod of a group gets its group's claim again whenever it is replaced. Its address
# is another one then, and nobody minds: trilogue finds a store by its directory. For one more machine, copy a group and a claim.
apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: trilogue}
spec:
  rayVersion: 2.61.0
  authOptions: {mode: token} # the one in the Secret "trilogue"
  gcsFaultToleranceOptions: # without it, Ray ends everywhere with the head's pod, and `trilogue up` must be run again
    redisAddress: trilogue-redis:6379
    redisPassword: {valueFrom: {secretKeyRef: {name: trilogue, key: auth_token}}}
  headGroupSpec:
    rayStartParams: {}
    template:
      spec:
        affinity: &apart # trilogue takes each pod for a machine: two on one node would be lost together
          podAntiAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {ray.io/cluster: trilogue}}
        securityContext: &user {fsGroup: 100, fsGroupChangePolicy: OnRootMismatch} # that of the image's user
        containers:
        - &ray
          name: ray
          image: trilogue:0.2.0 # deploy/Dockerfile
          env:
          - {name: RAY_worker_niceness, value: "0"} # Ray says 15 otherwise, where any busy program starves its workers
          - {name: RAY_memory_monitor_refresh_ms, value: "0"} # these two keep the actors from being killed first
          - {name: RAY_worker_oom_score_adjustment, value: "0"}
          resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 4Gi}}
          volumeMounts: [{name: data, mountPath: /var/lib/trilogue}]
        volumes: [{name: data, persistentVolumeClaim: {claimName: trilogue-1}}]
  workerGroupSpecs:
  - groupName: second
    replicas: 1
    minReplicas: 1
    maxReplicas: 1
    rayStartParams: {}
    template:
      spec:
        affinity: *apart
        securityContext: *user
        containers: [*ray]
        volumes: [{name: data, persistentVolumeClaim: {claimName: trilogue-2}}]
  - groupName: third
    replicas: 1
    minReplicas: 1
    maxReplicas: 1
    rayStartParams: {}
    template:
      spec:
        affinity: *apart
        securityContext: *user
        containers: [*ray]
        volumes: [{name: data, persistentVolumeClaim: {claimName: trilogue-3}}]
---
# Kubernetes empties one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: trilogue}
spec:
  minAvailable: 2
  selector: {matchLabels: {ray.io/cluster: trilogue}}
---
# Starts the system when all pods are ready. Where it runs already, this changes nothing.
apiVersion: ray.io/v1
kind: RayJob
metadata: {name: trilogue-up}
spec:
  clusterSelector: {ray.io/cluster: trilogue}
  entrypoint: trilogue up --ray-address auto --data /var/lib/trilogue --listen 0.0.0.0:20000
