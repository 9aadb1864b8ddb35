#!/usr/bin/env bash
# usage: make-voters.sh BINARY ARCHIVE
# Kills three voters one after the other under load, so that their logs have different lengths.
# ../compat/voters.rs opens the archive. The binary is that of release 0.1.1 or a later one.
set -euo pipefail
# shellcheck source=tools.sh
source "$(dirname "$0")/tools.sh"

# usage: field NAME    Prints the first such string or number in the JSON on stdin.
field() { grep -o "\"$1\":\"\?[a-z0-9-]*" | sed -n '1s/.*[:"]//p'; }
ask() { post "$1" "$2" "$3" --max-time 5 "${@:4}" -H 'content-type: application/json' 2>/dev/null; }

# usage: load NODE    Each round adds two tasks, finishes one, and does a claim. The files `added`,
# `finished` and `claimed` get only what the node has acknowledged. It ends with the node.
load() {
    local node=$1 round=0 id taken
    while true; do
        round=$((round + 1))
        for id in "$node-$round-"{a,b}; do
            ask "$node" queues/jobs "{\"tasks\":[{\"id\":\"$id\",\"body\":\"body of $id\",\"attempts\":100}]}" \
                >/dev/null || return 0
            echo "$id" >>added
        done

        taken=$(ask "$node" attempts/jobs "{\"nonce\":$round,\"ttl_ms\":3000}") || return 0
        id=$(field id <<<"$taken") || continue
        if ask "$node" "tasks/jobs/$id" \
            "{\"action\":\"finish\",\"fence\":$(field fence <<<"$taken"),\"result\":\"result of $id\"}" >/dev/null; then
            echo "$id" >>finished
        fi

        if ask "$node" "claims/$node-$round" '{"action":"take","nonce":1,"ttl_ms":3000}' >/dev/null &&
            ask "$node" "claims/$node-$round" '{"action":"done","nonce":1}' >/dev/null; then
            echo "$node-$round" >>claimed
        fi
    done
}

has_finished() { (($(wc -l <finished) >= $1)); }
await_work() { await has_finished $(($(wc -l <finished) + 15)); }
has_three_voters() { at abe leaders -o json | grep -E '"voters":\[("[a-z]+",?){3}\]'; }

start abe 3111 up
start bea 3112 join "$(at abe invite)"
start cid 3113 join "$(at abe invite)"
await has_three_voters
leader=$(at abe leaders -o json | field leader)
mapfile -t followers < <(printf '%s\n' abe bea cid | grep -vx "$leader")
cp abe/operator.key .

touch added finished claimed
loads=()
for node in abe bea cid; do
    load $node &
    loads+=($!)
done
await_work
crash "${followers[0]}"
await_work

# The leader appends the task `in-doubt`, and cannot commit it. It has one entry in flight at a time,
# so the load is frozen in the middle of its rounds first, and its last requests are let through.
kill -STOP "${loads[@]}" 2>/dev/null || true
ask "$leader" claims/last '{"action":"take","nonce":1,"ttl_ms":60000}' >/dev/null
sleep 0.3
kill -STOP "${pid[${followers[1]}]}"
ask "$leader" queues/jobs '{"tasks":[{"id":"in-doubt","body":"body of in-doubt"}]}' --max-time 1 || true
crash "${followers[1]}" "$leader"
kill -CONT "${loads[@]}" 2>/dev/null || true
wait "${loads[@]}"
grep -qa in-doubt "$leader"/leaders.*
if grep -qa in-doubt "${followers[1]}"/leaders.*; then exit 1; fi

mv "${followers[0]}" short
mv "${followers[1]}" middle
mv "$leader" long
pack short middle long added finished claimed operator.key
