#!/usr/bin/env python3
"""Measures deployment time, memory and writes of many etcd modules on three Raftlet nodes, or of as many real etcd clusters.

    RAFTLET=target/release/raftlet tests/etcd/many.py raftlet 100
    ETCD=~/bin/etcd tests/etcd/many.py etcd 10

Prints one JSON object. Write results are the rate per second, and the CPU microseconds of all members per write. Memory is that of all members, in
MB; what processes share counts once. PORT is the first of 1,000 ports (24000).
"""
import base64
import http.client
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

RAFTLET = os.path.realpath(os.environ.get("RAFTLET", "target/release/raftlet"))
PORT = int(os.environ.get("PORT", 24000))
KEYS, CLIENTS, ROUNDS, SETTLE = 1000, 100, 3, 10


def memory(members):
    time.sleep(SETTLE)
    lines = [line for pid in members for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()]
    return round(sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024)


def fill(port, path):
    """Writes KEYS keys, a hundred in a request."""
    server = http.client.HTTPConnection("127.0.0.1", port)
    text = lambda value: base64.b64encode(value.encode()).decode()
    for first in range(0, KEYS, 100):
        keys = [text(f"/things/{n:06}") for n in range(first, first + 100)]
        puts = [{"request_put": {"key": key, "value": text("x" * 100)}} for key in keys]
        server.request("POST", path + "/v3/kv/txn", json.dumps({"success": puts}))
        answer = server.getresponse()
        assert answer.status == 200, answer.read()
        answer.read()


def processor_time(members):
    stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(") ")[1].split() for pid in members]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def writes(members, urls):
    """Runs CLIENTS clients. Returns the writes per second, and the CPU microseconds of all members per write."""
    command = [RAFTLET, "bench", "--target", "etcd", "--json", "--clients", str(CLIENTS), "--duration", "5s"]
    before = processor_time(members)
    done = subprocess.run(command + [f"--url={url}" for url in urls], stdout=subprocess.PIPE, check=True)
    seen = json.loads(done.stdout)
    return round(seen["ops_per_second"]), round((processor_time(members) - before) * 1e6 / seen["ops"])


def median(rounds):
    return [statistics.median(kind) for kind in zip(*rounds)]


def raftlet(count, work):
    ports = [f"--port={PORT}", f"--peer-port={PORT + 10}", f"--admin-port={PORT + 20}"]
    cluster = [RAFTLET, "cluster", "start", f"--dir={work}/data", *ports]
    with open(f"{work}/log", "w") as log:
        running = subprocess.Popen(cluster, stdout=log, stderr=log)
    try:
        while "The cluster is ready" not in Path(f"{work}/log").read_text():
            assert running.poll() is None, Path(f"{work}/log").read_text()
            time.sleep(0.05)
        members = [Path(f"{work}/data/node-{node}/pid").read_text().strip() for node in (1, 2, 3)]
        seconds = []
        for n in range(count):
            began = time.monotonic()
            deploy = [RAFTLET, "module", "deploy", "etcd", f"--at=/etcd-{n}", f"--host=etcd-{n}.localhost", f"--dir={work}/data"]
            subprocess.run(deploy, stdout=subprocess.DEVNULL, check=True)
            seconds.append(round(time.monotonic() - began, 2))
        result = {"first_deploy_s": seconds[0], "next_deploys_s": statistics.median(seconds[1:] or seconds), "idle_mb": memory(members)}
        for n in range(count):
            fill(PORT, f"/etcd-{n}")
        result["filled_mb"] = memory(members)
        urls = [f"http://etcd-{n}.localhost:{PORT + n % 3}" for n in range(count)]
        one = [f"http://etcd-0.localhost:{PORT + node}" for node in range(3)]
        rounds = [(writes(members, one), writes(members, urls)) for _ in range(ROUNDS)]
        result["writes_to_one"], result["writes_to_all"] = (median(kind) for kind in zip(*rounds))
        return result
    finally:
        running.send_signal(signal.SIGINT)
        running.wait()


def etcd(count, work):
    members, began = [], time.monotonic()
    client = lambda cluster, member: f"http://127.0.0.1:{PORT + 100 + cluster * 6 + member}"
    try:
        for cluster in range(count):
            peers = [client(cluster, member + 3) for member in range(3)]
            for member, peer in enumerate(peers):
                at = client(cluster, member)
                flags = {"name": member, "data-dir": f"{work}/{cluster}-{member}", "initial-cluster-token": cluster,
                    "initial-cluster": ",".join(f"{n}={url}" for n, url in enumerate(peers)), "initial-advertise-peer-urls": peer,
                    "listen-peer-urls": peer, "listen-client-urls": at, "advertise-client-urls": at, "log-level": "fatal"}
                members.append(subprocess.Popen([os.environ["ETCD"]] + [f"--{name}={value}" for name, value in flags.items()]))
        for cluster in range(count):
            while subprocess.run(["curl", "-sf", client(cluster, 0) + "/health"], stdout=subprocess.DEVNULL).returncode:
                time.sleep(0.05)
        pids = [member.pid for member in members]
        result = {"start_s": round(time.monotonic() - began, 1), "idle_mb": memory(pids)}
        for cluster in range(count):
            fill(PORT + 100 + cluster * 6, "")
        result["filled_mb"] = memory(pids)
        urls = [client(cluster, cluster % 3) for cluster in range(count)]
        result["writes_to_all"] = median([writes(pids, urls) for _ in range(ROUNDS)])
        return result
    finally:
        for member in members:
            member.terminate()
        for member in members:
            member.wait()


if __name__ == "__main__":
    what, count = sys.argv[1], int(sys.argv[2])
    if "HOSTS" not in os.environ:
        # Not every system resolves names below localhost, so use a private /etc/hosts.
        os.execvpe("unshare", ["unshare", "--map-root-user", "--mount", *sys.orig_argv], os.environ | {"HOSTS": "own"})
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        names = ["localhost", *(f"etcd-{n}.localhost" for n in range(count))]
        Path(f"{work}/hosts").write_text("".join(f"127.0.0.1 {name}\n" for name in names))
        subprocess.run(["mount", "--bind", f"{work}/hosts", "/etc/hosts"], check=True)
        result = {"raftlet": raftlet, "etcd": etcd}[what](count, work)
        subprocess.run(["umount", "/etc/hosts"], check=True)
    print(json.dumps({"what": what, "count": count} | result | {"load": round(os.getloadavg()[0], 1)}))
