# One disk for each store pod. They hold all messages: deleting these claims deletes the messages.
# This file lies outside kuberay/, so that `kubectl delete -f deploy/kuberay/` keeps them.
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: trilogue-1}
  spec: &disk
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: 50Gi}}
    # storageClassName: choose a fast class; local disks work. It needs volumeBindingMode: WaitForFirstConsumer, or a disk
    # may be provisioned where its pod cannot run.
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: trilogue-2}, spec: *disk}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: trilogue-3}, spec: *disk}
# Ray's tables, and no messages. Choose a network disk, so that the head can start on another node.
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: trilogue-head}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: 2Gi}}
