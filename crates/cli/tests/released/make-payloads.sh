#!/usr/bin/env bash
# usage: make-payloads.sh BINARY ARCHIVE COMMIT
# Like make-folders.sh, for what release 0.1.6 adds; ../compat/payloads.rs opens it. The workers in
# parents/ run with the clients and the library of COMMIT, which needs `make clients-python
# clients-typescript`. RUST_WORKER=FILE names a build of main.rs.txt that exists already.
set -euo pipefail
# shellcheck source=tools.sh
source "$(dirname "$0")/tools.sh"

root=$(realpath "$here/../../../..")
mkdir source node_modules
git -C "$root" archive "$3" | tar -x -C source
ln -s "$root/clients/typescript/node_modules" source/clients/typescript/
source/clients/typescript/node_modules/.bin/tsc --noCheck -p source/clients/typescript
ln -s ../source/clients/typescript node_modules/knhk-mesh
cp "$here/parents/worker.mjs" .
if [ -z "${RUST_WORKER:-}" ]; then
    example=source/crates/mesh/examples/parents
    mkdir $example
    cp "$here/parents/main.rs.txt" $example/main.rs
    cp "$here/../compat/parent_worker.rs" $example
    (cd source && cargo build --locked -p knhk-mesh --example parents --target-dir target)
    RUST_WORKER=source/target/debug/examples/parents
fi

# usage: payload NAME BYTES    Equal payloads are stored once, so each begins with its name.
payload() { printf '%s%0*d' "$1" $(($2 - ${#1})) 0; }

# usage: take QUEUE    Sets `id` and `fence` to those of an attempt at una.
take() {
    local taken
    taken=$(post una "attempts/$1" "{\"nonce\":$((RANDOM + 1))$RANDOM,\"wait_ms\":60000}")
    read -r id fence < <(python3 -c 'import json, sys
task = json.load(sys.stdin)["task"]
print(task["id"], task["fence"])' <<<"$taken")
}

# usage: end QUEUE FIELDS    Ends the attempt of `take`.
end() { post una "tasks/$1/$id" "{\"fence\":$fence,$2}"; }

# usage: attach QUEUE    Leaves bodies, results and checkpoints of the smallest and the largest size.
attach() {
    local queue=$1 size
    for size in 4097 32768; do
        at una task add "$queue" short --id "result-$size"
        take "$queue"
        end "$queue" "\"action\":\"finish\",\"result\":\"$(payload "$queue-result" $size)\""

        payload "$queue-body" $size | at una task add "$queue" - --id "asking-$size"
        take "$queue"
        post una "checkpoints/$queue/$id" \
            "{\"fence\":$fence,\"checkpoint\":\"$(payload "$queue-checkpoint" $size)\"}" -X PUT
        end "$queue" '"action":"needs_input","question":"Go on?"'
    done
}

# usage: converse QUEUE    `turn-2` holds the key `chat` while it waits for a reply. `turn-1` is
# older, and was retried after that.
converse() {
    local queue=$1 turn
    for turn in 1 2 3; do at una task add "$queue" short --id "turn-$turn" --key chat; done
    take "$queue"
    end "$queue" '"action":"give_up","error":"hopeless"'
    take "$queue"
    end "$queue" '"action":"needs_input","question":"Go on?"'
    at una task retry "$queue" turn-1
    at una task add "$queue" short --id other --key other
}

# usage: delegate QUEUE WORKER...    Leaves a parent with two rounds of five subtasks. The first
# seven are done.
delegate() {
    local queue=$1 worker
    at una task add "$queue" short --id parent
    KNHK_MESH_DATA_DIR=$work/una "${@:2}" "$queue" &
    worker=$!
    for _ in {1..7}; do
        take "$queue-parts"
        end "$queue-parts" '"action":"finish","result":"then","result_type":"text/plain"'
    done
    await prints '"unfinished":3' una task show "$queue" parent -o json
    await is_waiting "$queue"
    kill $worker
    wait $worker || true
}
is_waiting() { lacks '"state":"held"' una task show "$1" parent -o json; }

# usage: fill SET
fill() {
    attach "$1-attached"
    converse "$1-keys"
    delegate "$1-python" env PYTHONPATH=source/clients/python/src \
        "$root/target/clients/bin/python" -B "$here/parents/worker.py"
    delegate "$1-typescript" node worker.mjs
    delegate "$1-rust" env LD_PRELOAD="$preload" CLOCK_SHIFT=$shift \
        "$RUST_WORKER" "$(at una invite --no-lead --uses 1)"
}

# una is the only voter, and val is an admin and a learner.
start una 3101 up --always-on
start val 3102 join "$(at una invite --admin)"
at una status -o json >una.json
await at una task list

# The queue `bulk` pushes `early` into leaders.tasks. `middle` is in the snapshot itself, and `late`
# only in the log.
fill early
for number in {1..200}; do payload "<$number>" 30000 | at una task add bulk - --id "part-$number"; done
printf '%04000d\n' {1..1200} | at una task add filler --lines --id part --timeout 2m >/dev/null
attach middle-attached
# A snapshot is due after 2,000 entries. curl sends one request for each number.
post una 'claims/filler/[1-2000]' '{"action":"take","nonce":1,"ttl_ms":2000}' >/dev/null
fill late
await prints '"current":["una","val"]' una status -o json
at una backup una.backup --with-keys --timeout 2m
# A kill leaves leaders.redb in format 6, and a clean shutdown in format 5.
crash una
stop val
test ! -e una/files
mesh restore una.backup --newest --data-dir restored

# The initial sync of ned cannot end, because his quota is too small for the file of pam.
start pam 3103 up --always-on
head -c 2000000 /dev/zero | at pam file put model -
KNHK_MESH_STORAGE__FILE_QUOTA_MIB=1 start ned 3104 join "$(at pam invite)"
await prints "1 file (2.0 MB)" ned status -o json
stop ned
stop pam
test -e ned/initial-sync

pack una val restored una.backup una.json pam ned
