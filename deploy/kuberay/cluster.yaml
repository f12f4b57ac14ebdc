# Runs trilogue's stores on three pods with one disk each, beside Ray's head. See docs/operate/kubernetes.md.
#
# Each store pod has its own group, because KubeRay's workers are not a StatefulSet: all pods of a group share one claim. A
# group's only pod gets the same claim whenever it is replaced, and trilogue finds a store by its directory.
apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: trilogue}
spec:
  rayVersion: 2.61.0
  authOptions: {mode: token, secretName: trilogue} # its key `auth_token`
  headGroupSpec:
    rayStartParams: {num-cpus: "0", include-dashboard: "false"} # only Ray jobs need the dashboard
    template:
      spec:
        securityContext: &user {fsGroup: 100, fsGroupChangePolicy: OnRootMismatch} # the group of the image's user
        containers:
        - name: ray
          image: &image trilogue:0.10.0 # deploy/Dockerfile
          # KubeRay starts Ray after this script. The background part starts the system, or applies these options to it.
          # A head that is cut off would declare the other pods dead, so it runs only while it reaches Kubernetes' API server.
          args:
          - |-
            mkdir -p $RAY_gcs_storage_path
            test -e /var/lib/trilogue/token || install -m 600 /var/run/secrets/trilogue/token /var/lib/trilogue/token
            (
              stores="sum(one['Alive'] and one['Labels'].get('trilogue') == 'store' for one in ray.nodes())"
              until python -c "import ray; ray.init(); exit($stores < 3)" 2>/dev/null; do echo 'waiting for 3 store pods'; sleep 10; done
              until trilogue up --ray-address trilogue-head-svc:6379 --data /var/lib/trilogue --on trilogue=store --listen 0.0.0.0:20000; do sleep 10; done
            ) &
            until timeout 2 bash -c '</dev/tcp/$KUBERNETES_SERVICE_HOST/$KUBERNETES_SERVICE_PORT'; do echo 'waiting for the API server'; sleep 1; done
          livenessProbe: # Ray declares a node dead after 12 s at the earliest
            exec: {command: [bash, -c, "</dev/tcp/$KUBERNETES_SERVICE_HOST/$KUBERNETES_SERVICE_PORT"]}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
            terminationGracePeriodSeconds: 1
          env:
          - {name: RAY_gcs_storage, value: rocksdb} # with its tables, a new head pod is accepted by the running pods
          - {name: RAY_gcs_storage_path, value: /var/lib/trilogue/ray-tables}
          - &no-drain {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "0"} # the next pod gets the same disk, so copy nothing
          - &wait {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "604800"} # wait a week for a lost head
          resources: {requests: {cpu: 500m, memory: 4Gi}, limits: {memory: 4Gi}}
          volumeMounts:
          - &data {name: data, mountPath: /var/lib/trilogue}
          - {name: secrets, mountPath: /var/run/secrets/trilogue, readOnly: true}
        volumes:
        - {name: data, persistentVolumeClaim: {claimName: trilogue-head}}
        - {name: secrets, secret: {secretName: trilogue, items: [{key: token, path: token}]}}
  workerGroupSpecs:
  - groupName: store-1
    replicas: 1
    minReplicas: 1
    maxReplicas: 1
    labels: {trilogue: store, ray.io/availability-zone: &zone-1 zone-a} # write your zones here
    rayStartParams: &stores-only {num-cpus: "0", object-store-memory: "100000000"} # keeps other work of Ray out of this pod
    template:
      spec:
        nodeSelector: {topology.kubernetes.io/zone: *zone-1} # if you have spot nodes, also select the others here
        affinity: &apart # trilogue treats each pod as a machine, so two store pods must not share a node
          podAntiAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {ray.io/cluster: trilogue, trilogue: store}}
        securityContext: *user
        containers:
        - &store
          name: ray
          image: *image
          env:
          - {name: RAY_worker_niceness, value: "0"} # at Ray's default of 15, any busy program starves the actors
          - {name: RAY_memory_monitor_refresh_ms, value: "0"} # these two keep the actors from being killed first
          - {name: RAY_worker_oom_score_adjustment, value: "0"}
          - *no-drain
          - *wait
          - {name: RAY_grpc_client_keepalive_time_ms, value: "60000"} # find a new head pod in 80 s, not seven minutes
          - {name: RAY_grpc_client_keepalive_timeout_ms, value: "20000"}
          - {name: TRILOGUE_ADDRESS, value: "trilogue:20000,trilogue:20001,trilogue:20002"}
          - {name: TRILOGUE_TOKEN_FILE, value: /var/lib/trilogue/token}
          readinessProbe: # "ready" means that a store pod may be evicted now
            exec: {command: [trilogue, status, --strict]}
            periodSeconds: 20
            timeoutSeconds: 20
            failureThreshold: 1
          resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 4Gi}}
          volumeMounts: [*data]
        volumes: [{name: data, persistentVolumeClaim: {claimName: trilogue-1}}]
  - groupName: store-2
    replicas: 1
    minReplicas: 1
    maxReplicas: 1
    labels: {trilogue: store, ray.io/availability-zone: &zone-2 zone-b}
    rayStartParams: *stores-only
    template:
      spec:
        nodeSelector: {topology.kubernetes.io/zone: *zone-2}
        affinity: *apart
        securityContext: *user
        containers: [*store]
        volumes: [{name: data, persistentVolumeClaim: {claimName: trilogue-2}}]
  - groupName: store-3
    replicas: 1
    minReplicas: 1
    maxReplicas: 1
    labels: {trilogue: store, ray.io/availability-zone: &zone-3 zone-c}
    rayStartParams: *stores-only
    template:
      spec:
        nodeSelector: {topology.kubernetes.io/zone: *zone-3}
        affinity: *apart
        securityContext: *user
        containers: [*store]
        volumes: [{name: data, persistentVolumeClaim: {claimName: trilogue-3}}]
---
# The name for clients. Each actor has its own port on one pod, so the Service is headless: the name resolves to all store
# pods, and a client tries each of them. The first three stores are on different pods. A pod that is not ready still serves.
apiVersion: v1
kind: Service
metadata: {name: trilogue}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {ray.io/cluster: trilogue, trilogue: store}
  ports: [{name: store-1, port: 20000}, {name: store-2, port: 20001}, {name: store-3, port: 20002}]
---
# Allows one eviction of a store pod, and the next one when the copies are apart again.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: trilogue}
spec:
  minAvailable: 2 # one fewer than there are store pods. KubeRay's pods cannot have `maxUnavailable`
  selector: {matchLabels: {ray.io/cluster: trilogue, trilogue: store}}
