#!/usr/bin/env bash
# usage: make-jobs.sh BINARY ARCHIVE
# Like make-folders.sh, for what release 0.1.3 adds; ../compat/jobs.rs opens it. The archive is
# separate because its tasks take many megabytes, which the other tests need not unpack.
set -euo pipefail
# shellcheck source=tools.sh
source "$(dirname "$0")/tools.sh"

# usage: attempt NODE QUEUE ID CHECKPOINT END    END has the JSON fields that end the attempt.
attempt() {
    local node=$1 queue=$2 id=$3 checkpoint=$4 end=$5 fence
    fence=$(post "$node" "attempts/$queue" "{\"nonce\":$((RANDOM + 1))$RANDOM,\"wait_ms\":60000}" |
        grep -o '"fence":[0-9]*' | sed -n 1p)
    if [ -n "$checkpoint" ]; then
        post "$node" "checkpoints/$queue/$id" \
            "{$fence,\"checkpoint\":\"$checkpoint\",\"checkpoint_type\":\"text/plain\"}" -X PUT
    fi
    post "$node" "tasks/$queue/$id" "{$fence,$end}"
}

# usage: fill QUEUE    Leaves a throttle, and a task in each state that the release adds.
fill() {
    local queue=$1
    post una "queues/$queue" '{"tasks":[{"id":"typed","body":"[3,4]","body_type":"application/json"}]}'
    attempt val "$queue" typed "" '"action":"finish","result":"25","result_type":"application/json"'
    at una task add "$queue" short --id given-up
    attempt val "$queue" given-up "" '"action":"give_up","error":"hopeless"'
    at una task add "$queue" short --id postponed --weight 3
    attempt val "$queue" postponed "" '"action":"retry_later","delay_ms":604800000'
    at una task add "$queue" short --id asking
    attempt val "$queue" asking "$(long 4)" '"action":"needs_input","question":"Which one?"'
    at una task add "$queue" short --id answered
    attempt val "$queue" answered half '"action":"needs_input","question":"Go on?"'
    at una task reply "$queue" answered yes
    at una task throttle "$queue" --rate 600/m --burst 5 --concurrency 2
}

# una is the only voter, and val is an admin and a learner.
start una 3101 up --always-on
start val 3102 join "$(at una invite --admin)"
at una status -o json >una.json

# wes is retired. Of all invitations, only one still admits, and xia has used it once.
start wes 0 join "$(at una invite --no-lead --uses 1)"
await prints '"wes"' una peers -o json
stop wes
await at una retire wes
at una invite --revoke all
start xia 0 join "$(at una invite --no-lead --uses 2)"
await prints '"xia"' una peers -o json

# The secret of a URL. No call is made, so no server has to listen.
(
    export KNHK_MESH_DATA_DIR=$work/una
    "$binary" expose web http://127.0.0.1:3103 &
    exposing=$!
    "$binary" reach web --port 3104 --timeout 1m >reach.url &
    await test -s reach.url
    kill $exposing $!
    wait
)

# A git task whose only attempt has failed, and has left its files.
export GIT_CONFIG_GLOBAL=/dev/null GIT_{AUTHOR,COMMITTER}_{NAME=ada,EMAIL=ada@example.org}
git init -q -b main origin && git -C origin commit -q --allow-empty -m first
git -C origin bundle create -q ../shop.bundle HEAD main && git clone -q origin shop
(
    cd shop
    at una task add shop --git --id failed --attempts 1 "a prompt"
    at val work shop --worktree --until-empty -- sh -c 'echo half >made; exit 3'
)

# A batch, and the cursor of a reader that has its first result.
seq 3 | at una task add stream --lines --id part
at val work stream --until-empty -- cat
curl -fsS --unix-socket una/control.sock 'http://node/v1/results/stream?batch=part' >results.json

# The queue `bulk` pushes `early` into leaders.tasks and a snapshot. `late` is only in the log.
at una task budget --size-mib 900 --tasks 500000
fill early
printf '%04000d\n' {1..1200} | at una task add bulk --lines --id part --timeout 2m >/dev/null
# A snapshot is due after 2,000 entries. curl sends one request for each number.
post una 'claims/filler/[1-2000]' '{"action":"take","nonce":1,"ttl_ms":2000}' >/dev/null
fill late
await prints '"current":["una","val"]' una status -o json
at una backup una.backup --with-keys --timeout 2m
# A kill and a clean shutdown leave leaders.redb in different formats.
stop xia
crash una
stop val

# zoe recovers the voters without a task of yan. yan is retired, so it cannot merge that task, whose
# body and checkpoint go to yan/unmerged.
start yan 3107 up
start zoe 3108 join "$(at yan invite --admin)"
at yan task add other short --timeout 1m
await prints '"current":["yan","zoe"]' yan status -o json
stop zoe
long 5 | at yan task add jobs - --id unfinished
attempt yan jobs unfinished "$(long 6)" '"action":"release"'
stop yan
start zoe 3108 up
at zoe leaders recover --yes --timeout 1m
at zoe retire yan
# A retired node exits with 8.
mesh up --name yan --bind 127.0.0.1:3107 --data-dir yan || [ $? = 8 ]
test -e yan/unmerged.jsonl
stop zoe

# The secrets of a fleet that has not started yet.
mesh fleet found fleet a b c

pack una val zoe yan/unmerged{,.jsonl} fleet/nodes una.backup reach.url shop.bundle ./*.json
