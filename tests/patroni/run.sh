#!/usr/bin/env bash
# Runs Patroni's own acceptance tests for etcd3 on a Raftlet cluster with etcd's API.
# All 71 scenarios of Patroni 4.1 pass, without those for Citus and Kubernetes.
#
#   PATRONI=~/patroni tests/patroni/run.sh [features/basic_replication.feature ...]
#
# PATRONI is a directory with a clone of Patroni's repository. Needs PostgreSQL's programs on the PATH, and for Python
# `pip install "patroni[etcd3,psycopg3]" behave psutil coverage`. As root, it runs as the user postgres, because PostgreSQL wants that.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
RAFTLET=$(realpath "${RAFTLET:-target/quick/raftlet}")
# BUILD_NUMBER: it waits five times as long, for slow machines.
export RAFTLET RAFTLET_MODULE="${RAFTLET_MODULE:-etcd}" RAFTLET_NODES="${RAFTLET_NODES:-3}" DCS=etcd3 BUILD_NUMBER=1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -r "${PATRONI:?is the folder with the sources of Patroni}/." "$work"
mkdir "$work/bin"
cp "$here/etcd" "$RAFTLET" "$work/bin/"
export RAFTLET="$work/bin/$(basename "$RAFTLET")" PATH="$work/bin:$PATH" HOME="$work"
as=()
if [ "$(id -u)" = 0 ]; then
    chown -R postgres "$work"
    as=(setpriv --reuid=postgres --regid="$(id -g postgres)" --clear-groups)
fi
cd "$work"
# The logs of Patroni and of the nodes.
trap 'logs=$here/../../target/patroni; rm -rf "$logs"; mkdir -p "$logs"; cp -r "$work/features/output/." "$logs"; rm -rf "$work"' EXIT
"${as[@]}" python3 -m behave --format progress3 "$@"
