# Runs trilogue on a Ray cluster of three pods with one disk each. See docs/operations.md, "Kubernetes".
#
# Each worker has its own group, because KubeRay's workers are not a StatefulSet: all pods of a group share one claim, and a
# per-pod volume is deleted with its pod. A group's only pod gets the same claim whenever it is replaced. Its new address is
# harmless, because trilogue finds a store by its directory. To add a machine, copy a group and a claim.
apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: trilogue}
spec:
  rayVersion: 2.61.0
  authOptions: {mode: token} # the token in the Secret "trilogue"
  gcsFaultToleranceOptions: # without this, losing the head pod stops all of Ray, and `trilogue up` must be run again
    redisAddress: trilogue-redis:6379
    redisPassword: {valueFrom: {secretKeyRef: {name: trilogue, key: auth_token}}}
  headGroupSpec:
    rayStartParams: {}
    template:
      spec:
        affinity: &apart # trilogue treats each pod as a machine, so two pods must not share a node
          podAntiAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {ray.io/cluster: trilogue}}
        securityContext: &user {fsGroup: 100, fsGroupChangePolicy: OnRootMismatch} # the group of the image's user
        containers:
        - &ray
          name: ray
          image: trilogue:0.4.0 # deploy/Dockerfile
          env:
          - {name: RAY_worker_niceness, value: "0"} # at Ray's default of 15, any busy program starves the workers
          - {name: RAY_memory_monitor_refresh_ms, value: "0"} # these two keep the actors from being killed first
          - {name: RAY_worker_oom_score_adjustment, value: "0"}
          - {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "604800"} # wait a week for a lost head, not ten minutes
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
# The name for clients. Each actor has its own port on one pod, so the Service is headless: the name resolves to all ready pods,
# and a client tries each of them. The first three stores are on different pods.
apiVersion: v1
kind: Service
metadata: {name: trilogue}
spec:
  clusterIP: None
  selector: {ray.io/cluster: trilogue, ray.io/is-ray-node: "yes"}
  ports: [{name: store-1, port: 20000}, {name: store-2, port: 20001}, {name: store-3, port: 20002}]
---
# Lets Kubernetes drain only one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: trilogue}
spec:
  minAvailable: 2
  selector: {matchLabels: {ray.io/cluster: trilogue}}
---
# Starts the system once all pods are ready. Does nothing if the system is already running.
# The command repeats itself until it succeeds, because KubeRay refuses `backoffLimit` together with `clusterSelector`.
apiVersion: ray.io/v1
kind: RayJob
metadata: {name: trilogue-up}
spec:
  clusterSelector: {ray.io/cluster: trilogue}
  entrypoint: sh -c 'until trilogue up --ray-address auto --data /var/lib/trilogue --listen 0.0.0.0:20000; do sleep 10; done'
