#!/usr/bin/env bash
# Measures for how many milliseconds PostgreSQL takes no writes under Patroni with three nodes of Raftlet, or of etcd: after kill -9 of
# the store's leader, and after kill -9 of the primary and its Patroni.
#
#   RAFTLET=target/release/raftlet tests/patroni/failover.sh [ROUNDS]
#   ETCD=~/bin/etcd tests/patroni/failover.sh [ROUNDS]
#
# Needs what run.sh needs, without Patroni's sources. PORT is the first of 10 ports.
set -euo pipefail
rounds=${1:-7} port=${PORT:-17000} server=$(realpath "${ETCD:-${RAFTLET:-target/quick/raftlet}}") as=() work=$(mktemp -d)
[ "$(id -u)" != 0 ] || as=(setpriv --reuid=postgres --regid="$(id -g postgres)" --clear-groups)
cd "$work"
mkdir pg
[ "$(id -u)" != 0 ] || chown postgres . pg
declare -A pid
trap '{ kill "${pid[@]}"; wait; } 2>/dev/null; rm -rf "$work"' EXIT
export HOME=$work PGCONNECT_TIMEOUT=2

# Starts node N of the store, 1 to 3. Clients come in at PORT + N, the other nodes at PORT + 3 + N.
store() {
    local client=127.0.0.1:$((port + $1)) peer=127.0.0.1:$((port + 3 + $1)) peers
    peers=$(for n in 1 2 3; do echo -n ",$n=${ETCD:+http://}127.0.0.1:$((port + 3 + n))"; done)
    if [ -n "${ETCD:-}" ]; then
        "$server" --name "$1" --data-dir "store-$1" --initial-cluster "${peers#,}" --listen-client-urls "http://$client" \
            --advertise-client-urls "http://$client" --listen-peer-urls "http://$peer" --initial-advertise-peer-urls "http://$peer" &
    else
        "$server" node start --id "$1" --dir "store-$1" --code-dir code --peers "${peers#,}" --listen "$client" --peer-listen "$peer" \
            $([ "$1" != 1 ] || echo --bootstrap --module etcd) &
    fi >>"store-$1.log" 2>&1
    pid[store-$1]=$!
}

# Starts Patroni N, 1 or 2, with PostgreSQL at PORT + 6 + N.
patroni() {
    local at=127.0.0.1:$((port + 6 + $1)) rest=127.0.0.1:$((port + 8 + $1))
    cat >"patroni-$1.yml" <<EOF
scope: failover
name: pg$1
restapi: {listen: "$rest", connect_address: "$rest"}
etcd3: {hosts: "127.0.0.1:$((port + 1)),127.0.0.1:$((port + 2)),127.0.0.1:$((port + 3))"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 3, postgresql: {use_pg_rewind: true}}
  initdb: [data-checksums, {auth: trust}]
postgresql:
  listen: "$at"
  connect_address: "$at"
  data_dir: "$work/pg/$1"
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  pg_hba: [local all all trust, host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]
  parameters: {unix_socket_directories: "$work/pg"}
EOF
    "${as[@]}" python3 -m patroni "patroni-$1.yml" >>"patroni-$1.log" 2>&1 &
    pid[patroni-$1]=$!
}

# Its own process first, without a job-control message from the shell.
crash() { kill -9 "$@" && wait "$1" 2>/dev/null || true; }
now() { echo $((${EPOCHREALTIME/./} / 1000)); }
sql() { psql -qAtX -h 127.0.0.1 -p $((port + 6 + $1)) -U postgres -c "$2" 2>/dev/null; }
# To the primary, whichever it is now.
write() {
    local n
    for n in $primary $((3 - primary)); do
        if [ "$(sql "$n" "insert into written default values returning 1")" = 1 ]; then
            primary=$n
            return
        fi
    done
    return 1
}
# The store's.
leader() {
    local n status
    while true; do
        for n in 1 2 3; do
            status=$(curl -s -m 1 -d '{}' "127.0.0.1:$((port + n))/v3/maintenance/status" || true)
            if [[ $status =~ \"member_id\":\"([0-9]+)\".*\"leader\":\"([0-9]+)\" && ${BASH_REMATCH[1]} = "${BASH_REMATCH[2]}" ]]; then
                echo "$n"
                return
            fi
        done
        sleep 0.2
    done
}

for n in 1 2 3; do store $n; done
leader >/dev/null
patroni 1
until sql 1 "create table written (at timestamptz default now())"; do sleep 0.2; done
patroni 2
primary=1
for _ in $(seq "$rounds"); do
    until [ "$(sql $primary "select state from pg_stat_replication")" = streaming ]; do sleep 0.2; done
    sleep 5
    victim=$(leader)
    crash "${pid[store-$victim]}"
    begin=$(now) last=$(now) longest=0
    # Longer than Patroni keeps a leader that its store doesn't know.
    while [ $((last - begin)) -lt 25000 ]; do
        until write; do sleep 0.05; done
        pause=$(($(now) - last)) last=$((last + pause))
        [ $pause -le $longest ] || longest=$pause
    done
    store "$victim"
    sleep 5

    crash "${pid[patroni-$primary]}" "$(head -1 pg/$primary/postmaster.pid)"
    begin=$(now) killed=$primary
    until write; do sleep 0.05; done
    echo "store's leader killed: $longest, primary killed: $(($(now) - begin))"
    patroni "$killed"
done
