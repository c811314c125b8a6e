#!/usr/bin/env bash
# Runs a Kubernetes API server on a Raftlet cluster in etcd's place, kills each node, and checks that no object and no event is lost.
#
#   RAFTLET=target/quick/raftlet tests/kubernetes/apiserver.sh
#
# RAFTLET_MODULE is the module (default: `etcd`). RAFTLET_PORT is the first node's port (default: 21000); the API
# server's is three higher.
# OBJECTS and KILLS are how many objects are written, and how many nodes die meanwhile.
# SERVER=apiextensions-apiserver runs the server for custom resources alone, in go.mod's version, which Go builds.
set -euo pipefail
server=${SERVER:-kube-apiserver}
[ "$server" = apiextensions-apiserver ] || kubernetes="kube-apiserver kube-controller-manager"
missing=()
for program in ${kubernetes:-} kubectl go openssl curl; do
    command -v $program >/dev/null || missing+=($program)
done
if [ ${#missing[@]} -gt 0 ]; then
    echo "missing on the PATH: ${missing[*]}. Kubernetes' programs are in conda-forge's kubernetes-server and kubernetes-client." >&2
    exit 1
fi
RAFTLET=$(realpath "${RAFTLET:-target/quick/raftlet}")
port=${RAFTLET_PORT:-21000}
api=$((port + 3))
cd "$(dirname "$0")"
work=$(mktemp -d)
logs=$(realpath ../..)/target/apiserver
mkdir -p "$logs"
started=()

# start NAME COMMAND...
start() {
    "${@:2}" >"$work/$1.log" 2>&1 &
    started+=($!)
}

# stop ends the program that was started last.
stop() {
    local pid=${started[-1]}
    unset 'started[-1]'
    if jobs -pr | grep -qx "$pid"; then kill "$pid"; fi
    wait "$pid" || true
}

# The programs' output is kept in target/apiserver.
clean_up() {
    while [ ${#started[@]} -gt 0 ]; do stop; done
    for node in 1 2 3; do cp "$work/data/node-$node/log" "$work/node-$node.log" 2>/dev/null || true; done
    cp "$work"/*.log "$logs/" || true
    rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 1' INT TERM

fail() {
    echo "$1; the logs are in $logs" >&2
    exit 1
}

# until_true WHAT COMMAND...
until_true() {
    local began=$SECONDS
    until "${@:2}" >"$work/condition.log" 2>&1; do
        [ "$(jobs -pr | wc -l)" = ${#started[@]} ] || fail "a program has ended, before $1"
        [ $((SECONDS - began)) -lt 600 ] || fail "waited ten minutes in vain until $1"
        sleep 0.1
    done
    echo "$SECONDS s: $1"
}

echo "the cluster and the API server start"
start cluster "$RAFTLET" cluster start --dir "$work/data" --port "$port" --module "${RAFTLET_MODULE:-etcd}"
until_true "the cluster is ready" grep "The cluster is ready" "$work/cluster.log"
# As with kubeadm's etcd, idle watches get progress notifications. Otherwise a compaction could overtake them.
"$RAFTLET" module deploy "${RAFTLET_MODULE:-etcd}" --set WATCH_PROGRESS_NOTIFY_SECONDS=2 --dir "$work/data" >"$work/deploy.log"
openssl genrsa -out "$work/accounts.key" 2048 2>/dev/null
# Kubernetes gives this group all permissions.
openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj "/O=system:masters/CN=admin" -keyout "$work/admin.key" -out "$work/admin.crt" 2>/dev/null
export KUBECONFIG="$work/kubeconfig"
cat >"$KUBECONFIG" <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "here",
 "contexts": [{"name": "here", "context": {"cluster": "here", "user": "admin"}}],
 "users": [{"name": "admin", "user": {"client-certificate": "$work/admin.crt", "client-key": "$work/admin.key"}}],
 "clusters": [{"name": "here", "cluster": {"server": "https://127.0.0.1:$api", "certificate-authority": "$work/certificates/apiserver.crt"}}]}
END
flags=(--etcd-servers="http://127.0.0.1:$port,http://127.0.0.1:$((port + 1)),http://127.0.0.1:$((port + 2))"
    --etcd-prefix=/registry --etcd-compaction-interval=10s
    --bind-address=127.0.0.1 --secure-port=$api --cert-dir="$work/certificates" --client-ca-file="$work/admin.crt")
if [ "$server" = kube-apiserver ]; then
    start "$server" "$server" "${flags[@]}" --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
        --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=https://127.0.0.1 --service-account-key-file="$work/accounts.key" \
        --service-account-signing-key-file="$work/accounts.key" --authorization-mode=AlwaysAllow --delete-collection-workers=16
    until_true "the API server is ready" kubectl get --raw /readyz
    start kube-controller-manager kube-controller-manager --kubeconfig="$KUBECONFIG" --controllers=namespace-controller \
        --bind-address=127.0.0.1 --secure-port=$((api + 1)) --cert-dir="$work/certificates-of-the-manager" \
        --kube-api-qps=1000 --kube-api-burst=1000 --leader-elect-lease-duration=60s --leader-elect-renew-deadline=50s
    leader() { kubectl get lease --namespace kube-system kube-controller-manager --output jsonpath='{.spec.holderIdentity} {.spec.leaseTransitions}'; }
    until_true "its controller manager is the leader" leader
    first_leader=$(leader)
    kubectl create namespace objects
else
    go build -o "$logs/$server" "k8s.io/$server"
    # It delegates authentication and namespaces to a full API server, which doesn't exist here.
    start "$server" "$logs/$server" "${flags[@]}" --kubeconfig="$KUBECONFIG" --authentication-kubeconfig="$KUBECONFIG" \
        --authorization-kubeconfig="$KUBECONFIG" --authentication-skip-lookup --enable-priority-and-fairness=false \
        --disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionWebhook,ValidatingAdmissionWebhook,ValidatingAdmissionPolicy,MutatingAdmissionPolicy
    until_true "the API server is ready" kubectl get --raw /healthz
fi

kubectl create --raw /apis/apiextensions.k8s.io/v1/customresourcedefinitions -f - >"$work/created.log" <<END
{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "things.raftlet.test"},
 "spec": {"group": "raftlet.test", "scope": "Namespaced", "names": {"kind": "Thing", "plural": "things", "singular": "thing"},
  "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema":
   {"type": "object", "properties": {"data": {"type": "object", "additionalProperties": {"type": "string"}}}}}}]}}
END
things=/apis/raftlet.test/v1/namespaces/objects/things
until_true "it has things" kubectl get --raw "$things"
before=$(kubectl get --raw "$things" | grep -o '"resourceVersion":"[0-9]*"' | head -n 1 | tr -dc 0-9)
go run ./objects -server "https://127.0.0.1:$api" -ca "$work/certificates/apiserver.crt" -cert "$work/admin.crt" \
    -key "$work/admin.key" -resource "$things" -kind Thing -count "${OBJECTS:-1000}" -dir "$work/data" -port "$port" -kills "${KILLS:-3}"

# The lists came from the API server's cache, so query each node too.
count=$(kubectl get --raw "$things" | grep -o '"uid"' | wc -l)
from=$(printf /registry/raftlet.test/things/ | base64)
to=$(printf /registry/raftlet.test/things0 | base64)
for node in 0 1 2; do
    curl -sf -d "{\"key\":\"$from\",\"range_end\":\"$to\",\"count_only\":true}" "http://127.0.0.1:$((port + node))/v3/kv/range" | grep -q "\"count\":\"$count\"" ||
        fail "node $((node + 1)) doesn't have the $count objects"
done

is_compacted() { ! kubectl get --raw "$things?resourceVersion=$before&resourceVersionMatch=Exact" 2>"$work/answer" && grep Expired "$work/answer"; }
until_true "the API server has compacted the revisions from before" is_compacted
if [ "$server" = kube-apiserver ]; then
    [ "$(leader)" = "$first_leader" ] || fail "the leader was '$first_leader', and is '$(leader)'"
    kubectl delete namespace objects --wait=false
    is_deleted() { [ -z "$(kubectl get namespace objects --ignore-not-found)" ]; }
    until_true "the namespace is gone" is_deleted
    [ "$(kubectl get things --all-namespaces --output name | wc -l)" = 0 ] || fail "the namespace is gone, but not its objects"
    # The controller manager writes, too.
    stop
fi

stop
are_equal() {
    local digests
    digests=$("$RAFTLET" cluster status --dir "$work/data" --json | grep -o '"state_digest":"[0-9a-f]*"')
    [ "$(wc -l <<<"$digests")" = 3 ] && [ "$(sort -u <<<"$digests" | wc -l)" = 1 ]
}
until_true "all nodes have the same digest" are_equal
