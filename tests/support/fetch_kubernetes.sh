#!/usr/bin/env bash
# Put etcd, Kubernetes' control plane, kubectl and the KubeRay operator into DIR/bin, and KubeRay's schemas into DIR/crds.
# It needs micromamba and go. The first compilation of the operator takes about ten minutes of one core.
set -euo pipefail
dir=${1:?name a directory}
operator=github.com/ray-project/kuberay/ray-operator@v1.8.0
[ -d "$dir/crds" ] && exit 0
[ -x "$dir/bin/kubectl" ] ||
    micromamba create --yes --quiet --prefix "$dir" --channel conda-forge kubernetes-server=1.34 kubernetes-client=1.34 etcd
cd "$dir"
export GOTOOLCHAIN=local CGO_ENABLED=0 GOBIN=$dir/bin
go install -gcflags="all=-N -l" -ldflags="-s -w" "$operator" # Optimization would take longer than the test.
cp -r --no-preserve=mode "$(go list -m -f '{{.Dir}}' "$operator")/config/crd/bases" crds
