#!/usr/bin/env bash
# usage: make-folders.sh BINARY WRITER
# Lets release 5034089 write the folders that ../../former opens, and packs them into folders.tar.gz.
# To build WRITER, copy writer.rs.txt to crates/mesh/examples/writer.rs in a checkout of that release.
set -euo pipefail
binary=$(realpath "$1") writer=$(realpath "$2") here=$(realpath "$(dirname "$0")")
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null || true; rm -r "$PWD"' EXIT
cc -shared -fPIC -o then.so "$here/../../compat/then.c"
# The first second of 2026, so that no timestamp is in the future of a test.
then=(env LD_PRELOAD="$PWD/then.so" CLOCK_SHIFT=$((1767225600 - $(date +%s))) XDG_RUNTIME_DIR="$PWD")
mesh() { "${then[@]}" "$binary" "$@"; }
at() { mesh "${@:2}" --data-dir "$1"; }
await() { for _ in {1..300}; do "$@" &>/dev/null && return; sleep 0.1; done; "$@"; }
shows() { [ "$(at "$1" get "$2")" = "$3" ]; }
declare -A pid
# start CONFIGURATION FIRST OTHERS...: the others dial the first.
start() {
    local config=$1 seeds=() node
    for node in "${@:2}"; do
        "${then[@]}" "$binary" run -c "$config" --bind 127.0.0.1:0 --data-dir "$node" --log json "${seeds[@]}" 2>"$node.log" &
        pid[$node]=$!
        await grep -q '"ready"' "$node.log"
        [ ${#seeds[@]} != 0 ] || seeds=(--seeds "$(grep -om1 '127.0.0.1:[0-9]*' "$node.log")")
        at "$node" set "note/$node" "from $node"
        at "$node" incr visits 10
        await shows "$2" "note/$node" "from $node"
    done
}
stop() { for node; do kill "${pid[$node]}" && wait "${pid[$node]}"; done; }
knows_denial() { at "$1" denied | grep -q "$2"; }
id() { mesh keygen --data-dir "$1"; }

# An open mesh, whose file names no admission.
printf 'x-note: for another tool\npartition:\n  mode: quorum_only\n' >open.yaml
"${then[@]}" "$writer" ada 5 && "${then[@]}" "$writer" bob -3
start open.yaml ada bob cyd
at ada set leader ada && at ada set deleted soon && at ada set brief x && at ada add team eve
at ada set later old && at ada backup ada.backup
for node in bob cyd; do await shows $node later old; done
await shows bob team eve && await shows bob leader ada && await shows bob brief x && await shows cyd deleted soon
at bob set leader bob && at bob remove team eve && at bob set brief y --ttl 1s && at cyd del deleted
at ada add team ada && at bob add team bob && at cyd incr visits -4
at ada set later new && at ada incr visits 100
printf '\xff\x00\x01' | at ada set bytes -
stop ada cyd
kill -9 "${pid[bob]}" && wait "${pid[bob]}" || true

# A list of members. Then lee is denied, and the first records of lou are forgotten.
key=$(mesh keygen --identity list.key) lee=$(id lee) lou=$(id lou)
printf 'mesh:\n  name: 007\n  admission: allowlist\n  admission_key: %s\n  allowlist: [%s, %s, %s]\n' \
    "$key" "$(id lea)" "$lou" "$lee" >list.yaml
start list.yaml lea lou lee
stop lee
at lea deny "$lee" --key list.key && sleep 1 && at lea forget "$lou" --key list.key
await knows_denial lou "$lou" && await at lou set kept "after forget"
stop lea lou

# Tokens: tia and tex have one of their own, and tom brings one to tia. A committee denies tex.
key=$(mesh keygen --identity token.key) tex=$(id tex)
committee=$(for n in 1 2 3 4; do mesh keygen --identity voter$n.key; done | paste -sd,)
printf 'mesh:\n  name: team\n  admission: token\n  admission_key: %s\n  committee: [%s]\n  max_authors: 50\n' \
    "$key" "$committee" >token.yaml
ticket() { mesh ticket -c token.yaml --key token.key "$@"; }
id tom
ticket --node "$(id tia)" --out tia/node.token && ticket --node "$tex" --out tex/node.token
ticket --out tom/node.token && ticket --node "$(id tim)" --out tim.token && ticket --out unused.token
# Each node finds its own token.
binary_of_release=$binary binary=$PWD/with-token
printf '#!/bin/sh\nfor a; do [ -f "$a/node.token" ] && export KNHK_MESH_TOKEN_FILE=$a/node.token; done\nexec "%s" "$@"\n' \
    "$binary_of_release" >with-token && chmod +x with-token
start token.yaml tia tom tex
binary=$binary_of_release
stop tex
votes=$(for n in 1 2 3; do mesh fact sign -c token.yaml --key voter$n.key --deny "$tex"; done)
# shellcheck disable=SC2086
at tia fact publish "$(mesh fact join -c token.yaml $votes)"
await knows_denial tom "$tex"
stop tia tom

# Certificates. cud is denied.
key=$(mesh cert ca --dir authority --days 36500) cud=$(id cud)
printf 'mesh:\n  admission: ca\n  admission_key: %s\n  ca_file: authority/ca.crt\n' "$key" >ca.yaml
for node in "cat $(id cat)" "col $(id col)" "cud $cud"; do
    mesh cert issue "${node#* }" -c ca.yaml --dir authority --days 36500 --out "${node% *}/node.crt"
done
start ca.yaml cat col cud
stop cud
at cat deny "$cud" --key authority/ca.key
await knows_denial col "$cud"
stop cat col

# More long values than a node has room for today.
printf 'mesh:\n  max_payload: 16384\n' >big.yaml
start big.yaml big
for n in {1..300}; do at big set "long/$n" "$(printf '%02000d' "$n")"; done
at big set longest "$(printf '%016000d' 1)" && at big add words "$(printf '%02000d' 1)"
stop big

# The addresses in `peers` were those of this run, and no start reads logs and locks.
tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1767225600 \
    --exclude=peers --exclude='*.lock' --exclude='*.sock' --exclude=node.token \
    ???/ authority ada.backup -- *.yaml token.key *.token | gzip -9n >"$here/folders.tar.gz"
