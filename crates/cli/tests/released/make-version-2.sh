#!/usr/bin/env bash
# usage: make-version-2.sh BINARY ARCHIVE
# Lets the binary of release 0.1.6 go on with the folders of 0.1.1. bob stays offline, and so keeps
# the mesh at protocol version 2. ../compat/version_2.rs opens the archive.
set -euo pipefail
# shellcheck source=tools.sh
source "$(dirname "$0")/tools.sh"

tar -xzf "$here/a472501b/folders.tar.gz" ada bob
# The clock must not go back behind the writes of 0.1.1.
shift=$((shift + 600))
agree() { [ "$(at ada digest)" = "$(at cyd digest)" ]; }

# usage: fill QUEUE    Leaves a task in each state.
fill() {
    local queue=$1
    at cyd task add "$queue" short --id done --timeout 1m
    long 1 | at cyd task add "$queue" - --id done-long
    at cyd work "$queue" --until-empty -- cat
    at ada task add "$queue" short --id failed --attempts 1
    at cyd work "$queue" --until-empty -- sh -c 'echo broken >&2; exit 3' || true
    at ada task add "$queue" short --id cancelled
    at ada task cancel "$queue" cancelled
    at ada task add "$queue" short --id held --limit 7d
    post ada "attempts/$queue" "{\"nonce\":$((RANDOM + 1)),\"ttl_ms\":86400000}"
    long 2 | at ada task add "$queue" - --id waiting-long
    at cyd claim "claim/$queue" --wait -- true
}

# cyd has never run another release, and joins a mesh of version 2.
start ada 3114 up
start cyd 3115 join "$(at ada invite)"
await shows cyd note/bob "from bob"

for node in ada cyd; do
    at $node set "later/$node" "from $node"
    at $node incr later/visits 4
    at $node add later/team $node
done
at ada set later/replaced "from ada"
at ada set later/deleted soon
await agree
at cyd set later/replaced "from cyd"
at cyd del later/deleted
long 3 | at cyd file put later/file -
at ada send cyd "unread by cyd"
at cyd inbox --wait --keep --timeout 1m
at cyd send bob "sent by cyd"

# A snapshot is due after 2,000 entries. It has `early`, and `late` is only in the log.
fill early
post ada 'claims/filler/[1-2000]' '{"action":"take","nonce":1,"ttl_ms":2000}' >/dev/null
fill late

await agree
for node in ada cyd; do
    at $node status -o json >$node.json
    grep -q '"mesh_version":2' $node.json
done
at ada backup ada.backup --with-keys --timeout 2m
crash ada
stop cyd

pack ada bob cyd ada.backup ./*.json
