#!/bin/bash
# Creates the directory of a new release: clusters with everything in them that later builds must be able to open. README.md says when.
#
#     RAFTLET=/path/to/raftlet ./make.sh VERSION
#
# It listens on 127.0.0.1 only: clients on the ports from $PORT on, peers 1000 higher, operators 1000 lower.
set -euo pipefail
cd "$(dirname "$0")"
all=$PWD
[ ! -e "${1:?the version of the new release}" ] || { echo "$1 is there, and stays as it is" >&2; exit 1; }
before=$all/$(ls -d [0-9]*/ | sort -V | tail -n 1)
guests=${RAFTLET_GUESTS:-$all/../../target/guests}  # from `cargo xtask guests` at the release's commit
builds=$all/../../target/released/build
RAFTLET=${RAFTLET:?the program of the new release}
PORT=${PORT:-21500}
work=$(mktemp -d "${TMPDIR:-/tmp}/released.XXXXXX")
here=$work/$1; mkdir "$here"              # goes to the others when it is whole
declare -A pids
trap 'kill "${pids[@]}" 2>/dev/null || true; [ -n "${KEEP:-}" ] || rm -rf "$work"' EXIT
cd "$work"

peers="1=127.0.0.1:$((PORT + 1000)),2=127.0.0.1:$((PORT + 1001)),3=127.0.0.1:$((PORT + 1002))"
start() { # NODE ARGS...: node N has the client port PORT+N-1 and the folder node-N
    local n=$1; shift
    "$RAFTLET" node start --dir "node-$n" --listen "127.0.0.1:$((PORT + n - 1))" --peer-listen "127.0.0.1:$((PORT + 999 + n))" \
        --admin-listen "127.0.0.1:$((PORT - 1001 + n))" --checkpoint-interval 1s --code-dir "$work/compiled" "$@" 2>>"node-$n.log" &
    pids[$n]=$!
}
ready() {
    for n in "$@"; do
        for _ in $(seq 300); do
            [ "$(curl -s "127.0.0.1:$((PORT + n - 1))/_/ready")" = ready ] && continue 2
            sleep 0.2
        done
        echo "node $n isn't ready" >&2; cat "node-$n.log" >&2; exit 1
    done
}
op() { "$RAFTLET" "$@" --admin "127.0.0.1:$((PORT - 1000))"; }
deploy() { for _ in $(seq 20); do op module deploy "$@" && return; sleep 1; done; return 1; }  # a busy machine may need several minutes to compile one
on1() { curl -sS --fail-with-body "$@"; echo; }
url=http://127.0.0.1:$PORT
century=(--limit idempotency_window_ms=3153600000000)            # so that later builds can retry the requests
json=(-H 'content-type: application/json')

echo "=== the modules of authors: projects as this release makes them"
for name in people shop; do
    "$RAFTLET" module new $name
    sed -i '/^raftlet-machine/s/features = \[/&"customers", /' $name/Cargo.toml
    cp "$all/$name.rs" $name/src/lib.rs
done
build() { # PROJECT OUTPUT ARGS...
    (cd "$1" && cargo build --release --target wasm32-unknown-unknown --target-dir "$builds" "${@:3}")
    cp "$builds/wasm32-unknown-unknown/release/$1.wasm" "$2"
}
build shop shop.wasm
printf '\n[features]\n# The later version.\nsecond = []\n' >>people/Cargo.toml
build people people1.wasm
sed -i 's/^version = "0.1.0"/version = "0.2.0"/' people/Cargo.toml
build people people2.wasm --features second
"$RAFTLET" module new --sql books
build books books1.wasm
cp "$all/books.sql" books/migrations/0002_rebuild.sql
build books books2.wasm
"$RAFTLET" module new --lang js --sql notes
"$RAFTLET" module new --lang js shop-js
cp "$all/shop.js" shop-js/src/index.js
for name in notes shop-js; do (cd $name && npm install --no-audit --no-fund --silent && npm run --silent build); done

echo "=== three nodes, and the key-value module"
start 1 --id 1 --peers "$peers" --bootstrap; start 2 --id 2 --peers "$peers"; start 3 --id 3 --peers "$peers"
ready 1 2 3
on1 -X PUT -d one $url/kv/a
on1 -X PUT -d two $url/kv/a                                       # replaced
on1 -X PUT -d gone $url/kv/deleted; on1 -X DELETE $url/kv/deleted
printf '\0\377 bytes' >bytes; on1 -X PUT --data-binary @bytes "$url/kv/%00%ff%2Fkey"
on1 -X PUT -d '' $url/kv/empty
on1 -X PUT -d "for a hundred years" "$url/kv/lasting?ttl=36500d"
python3 -c 'print("x" * 200_000, end="")' >long; on1 -X PUT --data-binary @long $url/kv/long

echo "=== two services in their first version, with settings"
deploy people1.wasm --at /people --set GREETING=hello --set UNUSED=x --limit fuel_per_command=40000000
for path in /counters /stuck /late /gone; do deploy "$guests/counter.wasm" --at $path; done
person() { on1 "${json[@]}" -d "$1" $url/people/people; }
person '{"email":"ann@example.com","badge":7,"team":"red","name":"Ann Bee"}'
person '{"email":"bob@example.com","badge":8,"team":"red","name":"Bob Cee"}'
person '{"email":"cid@example.com","badge":9,"team":"blue","name":"Cid Dee"}'
# 2,500 counters, so that the migration has several steps.
python3 -c 'import json
for n in range(2500): print(json.dumps({"method": "POST", "path": f"/counters/counter/c{n:04}", "body": str(n)}))' >counters
bulk() { curl -sS --fail-with-body -H 'content-type: application/x-ndjson' --data-binary @"$1" $url/_/batch >/dev/null; }
bulk counters
# The later version's migration stops at a counter that is called refuse: here in its second step.
head -n 1200 counters | sed 's#/counters/#/stuck/#' >stuck; bulk stuck; on1 -d 1 $url/stuck/counter/refuse
head -n 1200 counters | sed 's#/counters/#/late/#' >late; bulk late
on1 -d 1 $url/gone/counter/a

echo "=== etcd's API: keys with a history, a lease, users and a role; and a second one that asks for passwords"
etcd() { curl -sS --fail-with-body -d "$2" "$url$1"; echo; }
b64() { printf %s "$1" | base64 -w0; }
deploy etcd --at /etcd --set TOKEN_SECRET=for-ever --host etcd.example
deploy etcd --at /guarded --set TOKEN_SECRET=for-ever --public
etcd /etcd/v3/lease/grant '{"TTL":3153600000,"ID":7}'
for value in one two three; do etcd /etcd/v3/kv/put "{\"key\":\"$(b64 k/a)\",\"value\":\"$(b64 $value)\"}"; done
etcd /etcd/v3/kv/put "{\"key\":\"$(b64 k/leased)\",\"value\":\"$(b64 long)\",\"lease\":7}"
etcd /etcd/v3/kv/put "{\"key\":\"$(b64 k/gone)\",\"value\":\"$(b64 x)\"}"
etcd /etcd/v3/kv/deleterange "{\"key\":\"$(b64 k/gone)\"}"
etcd /etcd/v3/kv/compaction '{"revision":3}'
for etcd in /etcd /guarded; do
    etcd $etcd/v3/auth/user/add '{"name":"root","password":"secret"}'; etcd $etcd/v3/auth/user/add '{"name":"ann","password":"word"}'
    etcd $etcd/v3/auth/role/add '{"name":"root"}'; etcd $etcd/v3/auth/role/add '{"name":"readers"}'
    etcd $etcd/v3/auth/role/grant "{\"name\":\"readers\",\"perm\":{\"permType\":\"READ\",\"key\":\"$(b64 k/)\",\"range_end\":\"$(b64 k0)\"}}"
    etcd $etcd/v3/auth/user/grant '{"user":"root","role":"root"}'; etcd $etcd/v3/auth/user/grant '{"user":"ann","role":"readers"}'
done
etcd /guarded/v3/kv/put "{\"key\":\"$(b64 k/secret)\",\"value\":\"$(b64 x)\"}"
etcd /guarded/v3/auth/enable '{}'

echo "=== an etcd that is imported from a real one's snapshot"
source=http://127.0.0.1:$((PORT + 10)); source_peer=http://127.0.0.1:$((PORT + 1010))
env etcd --data-dir source.etcd --listen-client-urls $source --advertise-client-urls $source --listen-peer-urls $source_peer \
    --initial-advertise-peer-urls $source_peer --initial-cluster default=$source_peer 2>etcd.log &
pids[etcd]=$!
ctl() { ETCDCTL_API=3 etcdctl --endpoints $source "$@"; }
for _ in $(seq 100); do ctl endpoint health && break; sleep 0.2; done
for value in one two three; do ctl put k/a $value; done
ctl put k/leased long --lease "$(ctl lease grant 3153600000 | cut -d ' ' -f 2)"
ctl put k/gone x; ctl del k/gone; ctl compaction 3
ctl user add root:secret; ctl role add root; ctl user grant-role root root
ctl user add ann:word; ctl role add readers; ctl role grant-permission readers read k/ --prefix; ctl user grant-role ann readers
ctl snapshot save source.db
kill "${pids[etcd]}"; wait "${pids[etcd]}" || true; unset "pids[etcd]"
deploy etcd --at /imported
op etcd import source.db --at /imported

echo "=== one member goes, another one comes"
op node remove 3
wait "${pids[3]}" || true; unset "pids[3]"                       # a removed node ends by itself
invitation=$(op node invite | grep -o 'raftlet-invite-[^ ]*')
start 4 --join "$invitation"
ready 4

echo "=== the first of two snapshots on each node"
save() { "$RAFTLET" snapshot save "$1" --force --admin "127.0.0.1:$((PORT - 1001 + $2))"; }
for n in 1 2 4; do save first.snapshot $n; done

echo "=== the second versions: they migrate the data; and another key for the cluster"
deploy people2.wasm --at /people
deploy "$guests/counter2.wasm" --at /counters --set COLOUR=green
deploy "$guests/counter2.wasm" --at /stuck
op token create --name reader --role read --path /kv/ >reader.token
op token create --name writer --role write >writer.token
op token create --name operator --role admin >operator.token
op token create --name old --role read >old.token; op token revoke old
op node rekey
person '{"email":"dot@example.com","badge":10,"team":"blue","names":["Dot","Eff"]}'
key() { on1 -H "Idempotency-Key: released-$1" "${@:2}"; }
key 1 -X PUT -d once $url/kv/once
key 1 -X PUT -d once $url/kv/once                                # the first reply again
key 2 -X POST -d 5 $url/counters/counter/once
for how in panic fuel memory reply; do                           # with a key, the error is kept as well
    curl -sS -H "Idempotency-Key: released-$how" -X POST $url/people/fail/$how; echo
done

echo "=== a tenant with a quota, scoped tokens, groups, and callers with certificates"
deploy kv --at /team-a --limit store_bytes_max=2000
deploy "$guests/counter.wasm" --at /team-ab                      # its path has the tenant's as a prefix
on1 -d 1 $url/team-ab/counter/a
on1 -X PUT -d "$(head -c 1500 long)" $url/team-a/kv/most
op token create --name tenant --role admin --path /team-a/ >tenant.token
op token create --name segment --role write --path /team-a >segment.token
op token create --name staff --role write --group staff --group refunds >staff.token
op token create --name worker --role write --path /shop/charges >worker.token
mkdir certificates
certificate() { # NAME ARGS...
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 36500 -subj "/CN=$1" \
        -keyout "certificates/$1.key" -out "certificates/$1.pem" "${@:2}" 2>/dev/null
}
leaf=(-addext basicConstraints=critical,CA:FALSE -addext extendedKeyUsage=clientAuth)
certificate ca
for name in named stranger; do certificate $name "${leaf[@]}" -CA certificates/ca.pem -CAkey certificates/ca.key; done
certificate pinned "${leaf[@]}"
op token create --name named --role read --path /shop --group apps --certificate-name named
certificate issued "${leaf[@]}" -CA certificates/ca.pem -CAkey certificates/ca.key
op token create --name issued --role read --path /team-a --certificate-name issued --certificate-issuer certificates/ca.pem
op token create --name pinned --role read --path /team-a --certificate certificates/pinned.pem

echo "=== shops in Rust and JavaScript: passwords, sessions and tasks. This comes after the rekey, which ends all sessions"
deploy shop.wasm --at /shop --public "${century[@]}"
deploy shop-js/dist/shop-js.wasm --at /shop-js --public --set PASSWORD_SECRET=for-ever
post() { on1 "${json[@]}" -d "$2" "$url$1" "${@:3}"; }
# Each request has an idempotency key and is sent twice: the log has a record of a request with a `before` hook, and a retry.
twice() { for _ in 1 2; do post "$1" "$2" -H "Idempotency-Key: released-$3" -D headers; done; }
sign_up() { twice "/$1/signup" "{\"name\":\"$2\",\"password\":\"$3\"}" "signup-$2"; }
log_in() { # SHOP NAME PASSWORD SESSION
    twice "/$1/login" "{\"name\":\"$2\",\"password\":\"$3\"}" "login-$4"
    sed -n 's/^set-cookie: \([^;]*\);.*/\1/p' headers | grep . >"$1-$4.token"
}
claim() { # SHOP: prints the id and the claim of the task that has waited longest
    post "/$1/charges/claim" '{"most":1}' "${as_staff[@]}" | python3 -c 'import json, sys
task = json.load(sys.stdin)["tasks"][0]; print(task["id"], task["claim"])'
}
as_staff=(-H "Authorization: Bearer $(cat staff.token)")
for shop in shop shop-js; do
    sign_up $shop ann "correct horse"
    sign_up $shop zoe 'cre\u0300me bru\u0302le\u0301e'             # decomposed (NFD)
    sign_up $shop noe 'cr\u00e8me \ufb01ne \uff11\uff12'           # composed, with characters that NFKC changes
    log_in $shop ann "correct horse" ann
    log_in $shop ann "correct horse" ended
    post /$shop/logout '' -H "Cookie: $(cat $shop-ended.token)"
    post /$shop/orders '{"id":1,"item":"tea","cents":300}'
    post /$shop/orders '{"id":2,"item":"teapot","cents":2500}'
    post /$shop/orders '{"id":3,"item":"voucher","cents":-500}'
    post /$shop/orders '{"id":4,"item":"tea","cents":250}' >$shop-open-task.token
    read -r id _ < <(claim $shop); post "/$shop/charges/$id/done" '"paid"' "${as_staff[@]}"
    read -r id by < <(claim $shop); post "/$shop/charges/$id/failed?claim=$by" '{"error":"declined"}' "${as_staff[@]}"
    echo "$id" >$shop-failed-task.token
    claim $shop                                                  # the worker keeps the third task
done

echo released-login-ann >login-key.token                         # its recorded response has a cookie, so it is encrypted

echo "=== SQL: two migrations, and a database that is large enough for a snapshot part of its own"
deploy books1.wasm --at /books "${century[@]}"
for text in "read the manual" "write a service"; do post /books/tasks "{\"text\":\"$text\"}"; done
on1 -X PUT $url/books/tasks/1/done
deploy books2.wasm --at /books
sql() { op sql --write --at "$@"; }
sql /books "with recursive n(i) as (select 1 union all select i + 1 from n where i < 3000)
    insert into comments select 1 + i % 2, i, printf('%.100c', 'x') from n; delete from comments where number between 1000 and 1499"

echo "=== a client session: the first write is acknowledged, the second is in a snapshot, and a third follows in the log"
session=$(curl -sS $url/_/status | python3 -c 'import json, sys
status = json.load(sys.stdin); print("rlseq.%s.%d.5e55104" % (status["cluster_id"], status["commit_index"]))')
in_session() { # SEQUENCE ACKNOWLEDGED
    echo "$session.$1.$2" >"write-$1.token"
    post /books/tasks "{\"text\":\"write $1\"}" -H "Idempotency-Key: $session.$1.$2" -H "Authorization: Bearer $(cat writer.token)"
}
in_session 1 1; in_session 2 2
echo "$session.4.2" >write-4.token                               # for a later build to send

echo "=== backups of single modules, and a module that is restored from one"
op snapshot save "$here/database.snapshot" --at /books
op snapshot save "$here/module.snapshot" --at /shop
op module restore "$here/module.snapshot" --at /copy

echo "=== requests for later: two have failed, one is due long after this, one while the cluster is stopped"
on1 -X POST "$url/people/people/nobody@example.com/leave?seconds=0"
on1 -X POST "$url/people/people/somebody@example.com/leave?seconds=0"
on1 -X POST "$url/people/people/ann@example.com/leave?seconds=3153600000"
until [ "$(op schedule list --json | grep -o 'has no such record' | wc -l)" = 2 ]; do sleep 0.2; done
for n in 1 2 4; do save backup.snapshot $n; done
cp backup.snapshot "$here/backup.snapshot"

echo "=== only in the log, which is read at each start: one entry at least of every kind"
deploy notes/dist/notes.wasm --at /notes --host notes.example --public  # pieces, activation
deploy "$guests/counter2.wasm" --at /late                        # steps of a migration
op module remove --at /gone
deploy people1.wasm --at /staff                                  # enough records for several steps of index maintenance
python3 -c 'import json
for n in range(1500): print(json.dumps({"email": f"{n:04}@example.com", "badge": n, "team": f"t{n % 500}", "name": f"A S{n % 700}"}))' >staff
op data import staff --at /staff --table people
op data delete 0001@example.com --at /staff --table people
deploy people2.wasm --at /staff                                  # tracked writes, a rehearsal
until curl -sS --fail $url/staff/surnames/S1; do sleep 0.2; done
in_session 3 2
op module restore "$here/database.snapshot" --at /library        # created from a backup
sql /library "delete from tasks where id = 2"                    # its comments go too
op sql export books.db --at /library
deploy books2.wasm --at /archive; op sql import books.db --at /archive
until op node demote 4; do sleep 1; done; op node promote 4      # membership; refused while node 2 is slow to answer
op token create --name late --role write --path /late/ >late.token
op schedule drop --at /people "$(op schedule list --json | python3 -c 'import json, sys
text = json.dumps(json.load(sys.stdin)); at = text.index("somebody"); print(text[text.rindex("\"id\": \"", 0, at) + 7:].split("\"")[0])')"
on1 "${json[@]}" -d '{"text":"write it down"}' $url/notes/tasks
for shop in shop shop-js; do
    sign_up $shop bob "battery staple"
    log_in $shop bob "battery staple" bob
    log_in $shop ann "correct horse" ann-again
    curl -sS "${json[@]}" -H "Idempotency-Key: released-wrong" -d '{"name":"bob","password":"wrong"}' $url/$shop/login; echo
done
op snapshot save team-a.snapshot --at /team-a
on1 -X PUT -d "undone by the restore" $url/team-a/kv/undone
op module restore team-a.snapshot --at /team-a
curl -sS -X PUT -d "$(head -c 1500 long)" $url/team-a/kv/refused; echo  # over the quota
op token create --name late-staff --role read --path /shop --group staff >late-staff.token
on1 -X PUT -d three $url/kv/a
on1 -X PUT -d "a minute" "$url/kv/short?ttl=60s"
key 3 -X PUT -d behind $url/kv/behind
on1 -X POST "$url/people/people/cid@example.com/leave?seconds=60"
on1 -X POST -d 1 $url/counters/counter/c0001
etcd /etcd/v3/kv/put "{\"key\":\"$(b64 k/log)\",\"value\":\"$(b64 'only in the log')\"}"
etcd /etcd/v3/lease/revoke '{"ID":8}' || true
sleep 2                                                          # for a checkpoint

echo "=== stopped cleanly, one after the other"
for n in 4 2 1; do kill "${pids[$n]}"; wait "${pids[$n]}" || true; unset "pids[$n]"; done
rm -rf node-3 ./*/compiled ./*/listening.json
for n in 1 2 4; do
    ls node-$n/snapshots
    "$RAFTLET" log verify --dir node-$n
    "$RAFTLET" log inspect --dir node-$n --limit 100000 | python3 -c 'import collections, json, sys
print(dict(collections.Counter(str(json.loads(line).get("kind")) for line in sys.stdin)))'
done
for file in *.token; do printf '%s %s\n' "${file%.token}" "$(cat "$file")"; done >"$here/nodes.tokens"
pack() { zstd -q -19 --long=27 -o "$here/$1"; }
tar --sort=name --owner=0 --group=0 -c certificates node-1 node-2 node-4 | pack nodes.tar.zst
strip -o raftlet "$RAFTLET" && pack raftlet.zst <raftlet

echo "=== the last release's cluster, which this program opens and upgrades"
mkdir upgraded; cd upgraded
zstd -q -d --long=27 -c "$before/nodes.tar.zst" | tar x
peers="1=127.0.0.1:$((PORT + 1000)),2=127.0.0.1:$((PORT + 1001)),4=127.0.0.1:$((PORT + 1003))"
for n in 1 2 4; do start $n --id $n --peers "$peers"; done; ready 1 2 4
until op cluster upgrade; do sleep 1; done
on1 -X PUT -d upgraded $url/kv/upgraded; deploy kv; on1 -X PUT -d "by its new module" $url/kv/module
for n in 4 2 1; do kill "${pids[$n]}"; wait "${pids[$n]}" || true; unset "pids[$n]"; done
rm -rf ./*/compiled ./*/listening.json
tar --sort=name --owner=0 --group=0 -c $(ls -d */) | pack upgraded.tar.zst
cp "$before/nodes.tokens" "$here/upgraded.tokens"

echo "=== what this program answers when it opens them again, to the last release's requests"
questions() { awk '/^== / { at = 0; print; next } { print at++ % 2 ? "?" : $0 }' "$before/nodes.txt"; }
questions >"$here/nodes.txt"
written='{"method":"GET","path":"/kv/upgraded"}\n?\n{"method":"GET","path":"/kv/module"}\n?'
# The upgraded cluster has sampled its etcd revisions, so an hour later it compacts its history as soon as it starts.
questions | sed -e '1,/^== queries$/{/^== queries$/!d}' -e '/^== backup$/,$d' -e '/"revision":"[36]"}$\|^GET \/_\/schedule /,+1d' \
    -e "s#^== queries\$#&\n$written#" >"$here/upgraded.txt"
mv "$here" "$all"; rm -f "$all/../../target/released/raftlet-$1"
cd "$all" && BLESS=1 RAFTLET_BIN=$RAFTLET cargo xtask test --jobs 1 recorded_responses
ls -l "$1"
