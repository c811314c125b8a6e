#!/usr/bin/env bash
# Runs the integration tests of Kubernetes' server for custom resources, as they are, on a Raftlet cluster with etcd's API.
# All 83 of version 0.37 pass.
#
#   RAFTLET=target/quick/raftlet tests/kubernetes/extensions.sh [go test's arguments]
#
# RAFTLET_PORT is the first node's port, 21000 unless it says otherwise.
set -euo pipefail
raftlet=$(realpath "${RAFTLET:-target/quick/raftlet}")
port=${RAFTLET_PORT:-21000}
cd "$(dirname "$0")"
work=$(mktemp -d)
"$raftlet" cluster start --dir "$work/data" --port "$port" --module etcd >"$work/log" 2>&1 &
cluster=$!
trap 'kill $cluster || true; wait $cluster || true; rm -rf "$work"' EXIT
until curl -sf "http://127.0.0.1:$port/_/ready" >/dev/null; do
    kill -0 $cluster || { cat "$work/log" && exit 1; }
    sleep 0.1
done
KUBE_INTEGRATION_ETCD_URL="http://127.0.0.1:$port" go test -count=1 -timeout 1h "$@" k8s.io/apiextensions-apiserver/test/integration/...
