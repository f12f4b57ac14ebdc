#!/bin/sh
# Replaces the Ray pods one at a time, so that they get the current cluster.yaml. KubeRay itself replaces none, or all at once.
# It uses kubectl's current context and namespace, and can be interrupted and repeated.
set -eu
pods=$(kubectl get pods -l ray.io/cluster=trilogue,trilogue=store -o jsonpath='{.items[*].metadata.name}')
namespace=$(kubectl get raycluster trilogue -o jsonpath='{.metadata.namespace}')

until_whole() {
    echo "waiting until the copies are apart. If a new pod does not start, correct and apply the files, and delete that pod"
    kubectl wait pdb/trilogue --for=jsonpath='{.status.disruptionsAllowed}'=1 --timeout=24h >/dev/null
}

for pod in $pods; do
    # Unlike `kubectl delete`, an eviction respects the disruption budget.
    eviction='{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'$pod'"}}'
    while [ -n "$(kubectl get pod "$pod" --ignore-not-found -o name)" ]; do
        until_whole
        echo "evicting $pod"
        if echo "$eviction" | kubectl create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" -f - >/dev/null; then
            break
        fi
        sleep 5
    done
done
until_whole
kubectl delete pod -l ray.io/cluster=trilogue,ray.io/node-type=head
