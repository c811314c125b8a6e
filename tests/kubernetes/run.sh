#!/usr/bin/env bash
# Runs the storage tests of Kubernetes' API server, as they are, on Raftlet clusters with etcd's API.
# All 205 of version 0.37 pass; those of lists, updates and watches also while a node is killed every two seconds.
#
#   RAFTLET=target/quick/raftlet tests/kubernetes/run.sh [go test's arguments]
#
# RAFTLET_MODULE is the module, `etcd` unless it says otherwise. RAFTLET_KILL_EVERY=2s kills a node every two seconds.
set -euo pipefail
RAFTLET=$(realpath "${RAFTLET:-target/quick/raftlet}")
export RAFTLET RAFTLET_MODULE="${RAFTLET_MODULE:-etcd}"
cd "$(dirname "$0")"
# A copy of the tests, in which our server stands in for theirs.
copy=$(realpath ../..)/target/kubernetes
mkdir -p "$copy"
if [ ! -e "$copy/complete" ]; then
    cp -r --no-preserve=mode "$(go list -m -f '{{.Dir}}' k8s.io/apiserver)" "$copy/apiserver"
    touch "$copy/complete"
fi
cp server.go "$copy/apiserver/pkg/storage/etcd3/testserver/test_server.go"
cp go.mod go.sum "$copy/"
go mod edit -replace "k8s.io/apiserver=$copy/apiserver" "$copy/go.mod"
go test -modfile "$copy/go.mod" -count=1 "$@"
