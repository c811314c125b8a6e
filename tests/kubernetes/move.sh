#!/usr/bin/env bash
# Migrates a Kubernetes API server under load from etcd to a Raftlet cluster, and back to another etcd. No object may be
# lost.
#
#   PATH=target/programs/bin:target/etcd:$PATH RAFTLET=target/quick/raftlet tests/kubernetes/move.sh
#
# The PATH has kube-apiserver, kubectl, etcdctl, etcdutl, and etcd's `server`. RAFTLET_PORT is the first of ten ports, 22000 otherwise.
set -euo pipefail
RAFTLET=$(realpath "${RAFTLET:-target/quick/raftlet}")
port=${RAFTLET_PORT:-22000}
work=$(mktemp -d)
declare -A pids=()
clean_up() {
    kill "${pids[@]}" 2>/dev/null || true
    wait || true
    rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 1' INT TERM

# start NAME COMMAND...
start() {
    "${@:2}" >"$work/$1.log" 2>&1 &
    pids[$1]=$!
}

stop() {
    kill "${pids[$1]}"
    wait "${pids[$1]}" || true
    unset "pids[$1]"
}

until_true() {
    local began=$SECONDS
    until "${@:2}" >"$work/condition.log" 2>&1; do
        [ $((SECONDS - began)) -lt 300 ] || { echo "waited in vain until $1" >&2; tail -n 20 "$work"/*.log >&2; exit 1; }
        sleep 0.1
    done
}

# etcd NAME PORT: starts etcd on its existing data directory.
etcd() {
    local url=http://127.0.0.1:$2 peer=http://127.0.0.1:$(($2 + 1))
    start "$1" server --name "$1" --data-dir "$work/$1" --listen-client-urls "$url" --advertise-client-urls "$url" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "$1=$peer"
    until_true "$1 answers" curl -sf "$url/health"
}

# api_server ETCDS
api_server() {
    start api kube-apiserver --etcd-servers="$1" --bind-address=127.0.0.1 --secure-port=$((port + 9)) --cert-dir="$work/certificates" \
        --client-ca-file="$work/admin.crt" --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --authorization-mode=AlwaysAllow \
        --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=https://127.0.0.1 \
        --service-account-key-file="$work/accounts.key" --service-account-signing-key-file="$work/accounts.key"
    until_true "the API server is ready" kubectl get --raw /readyz
}

openssl genrsa -out "$work/accounts.key" 2048 2>/dev/null
openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj "/O=system:masters/CN=admin" -keyout "$work/admin.key" -out "$work/admin.crt" 2>/dev/null
export KUBECONFIG="$work/kubeconfig"
cat >"$KUBECONFIG" <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "here",
 "contexts": [{"name": "here", "context": {"cluster": "here", "user": "admin"}}],
 "users": [{"name": "admin", "user": {"client-certificate": "$work/admin.crt", "client-key": "$work/admin.key"}}],
 "clusters": [{"name": "here", "cluster": {"server": "https://127.0.0.1:$((port + 9))", "certificate-authority": "$work/certificates/apiserver.crt"}}]}
END

# write NAME: objects, until the file `stop` is there. Their names are written down when the API server has acknowledged them.
write() {
    local number=0
    until [ -e "$work/stop" ]; do
        number=$((number + 1))
        if kubectl create configmap "$1-$number" --from-literal=a=b >/dev/null 2>&1; then echo "$1-$number" >>"$work/written-$1"; fi
    done
}

# has COUNT: so many objects were acknowledged.
has() { [ "$(cat "$work"/written-* | wc -l)" -ge "$1" ]; }

check() {
    sort "$work"/written-* >"$work/expected"
    kubectl get configmaps --output name | sed 's|configmap/||' | sort >"$work/there"
    local lost
    lost=$(comm -13 "$work/there" "$work/expected")
    [ -z "$lost" ] || { echo "$1 has lost $lost" >&2; exit 1; }
    echo "$1 has all $(wc -l <"$work/expected") objects"
}

etcd old $((port + 6))
api_server "http://127.0.0.1:$((port + 6))"
start cluster "$RAFTLET" cluster start --dir "$work/data" --port "$port" --module etcd
until_true "the cluster is ready" grep "The cluster is ready" "$work/cluster.log"
write a & write b &
writers=$(jobs -pr | tail -n 2)
follow=("$RAFTLET" etcd follow "http://127.0.0.1:$((port + 6))" --dir "$work/data")
start follow "${follow[@]}"
until_true "the module follows" grep "Mirroring" "$work/follow.log"
until_true "there are objects" has 20
began=$(date +%s%N)
stop api
"${follow[@]}" --switch --quiet-period 2s
api_server "http://127.0.0.1:$port,http://127.0.0.1:$((port + 1)),http://127.0.0.1:$((port + 2))"
echo "the API server was away for $((($(date +%s%N) - began) / 1000000)) ms, its own start included"
check "the module"

until_true "it takes more" has $(($(wc -l <"$work/expected") + 20))
touch "$work/stop"
# shellcheck disable=SC2086
wait $writers
stop api
etcdctl --endpoints "127.0.0.1:$((port + 1))" snapshot save "$work/back.db" >"$work/save.log" 2>&1
stop old
peer=http://127.0.0.1:$((port + 7))
etcdutl snapshot restore "$work/back.db" --name new --data-dir "$work/new" --initial-cluster "new=$peer" --initial-advertise-peer-urls "$peer" >"$work/restore.log" 2>&1
etcd new $((port + 6))
api_server "http://127.0.0.1:$((port + 6))"
check "the new etcd"
