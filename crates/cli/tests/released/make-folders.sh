#!/usr/bin/env bash
# usage: make-folders.sh BINARY ARCHIVE
# Lets the binary of a release write the folders that ../compat/folders.rs opens, and packs them.
set -euo pipefail
binary=$(realpath "$1") archive=$(realpath "$2") here=$(realpath "$(dirname "$0")")
cd "$(mktemp -d)"
trap 'for node in ada bob gil pat; do mesh down --data-dir $node &>/dev/null || true; done; rm -r "$PWD"' EXIT
cc -shared -fPIC -o then.so "$here/../compat/then.c"
# The first second of 2026.
shift=$((1767225600 - $(date +%s)))
mesh() { LD_PRELOAD=$PWD/then.so CLOCK_SHIFT=$shift BIRTH_TIME=1 XDG_RUNTIME_DIR=$PWD "$binary" "$@"; }
await() { for _ in {1..300}; do "$@" &>/dev/null && return; sleep 0.1; done; "$@"; }

# A mesh with invitations. ada is its founder and its only voter.
mesh up --detach --name ada --bind 127.0.0.1:3101 --data-dir ada
mesh invite --data-dir ada | mesh join --detach --name bob --bind 127.0.0.1:3102 --data-dir bob
for node in ada bob; do
    mesh set "note/$node" "from $node" --data-dir $node
    mesh set "local/$node" here --scope region --data-dir $node
    mesh incr visits 21 --data-dir $node
    mesh add team $node --data-dir $node
    mesh claim "task/$node" --wait --data-dir $node -- true
done
mesh add team eve --data-dir ada && mesh remove team eve --data-dir ada
mesh set deleted soon --data-dir ada && mesh del deleted --data-dir ada
printf '\xff\x00\x01' | mesh set bytes - --data-dir ada
mesh send ada "unread by ada" --data-dir bob
mesh send reviewer@bob "unread by bob" --as coder --data-dir ada
mesh inbox --wait --keep --data-dir ada
mesh inbox --wait --keep --as reviewer --data-dir bob
agree() { [ "$(mesh digest --scope "$1" --data-dir ada)" = "$(mesh digest --scope "$1" --data-dir bob)" ]; }
await agree mesh && await agree region
mesh down --data-dir bob
mesh send bob "not delivered yet" --data-dir ada
mesh invite --uses 1 --data-dir ada >invitation
mesh backup ada.backup --data-dir ada

# A mesh with certificates and an open one, whose ids are not stored but derived.
printf 'mesh:\n  admission: ca\n  admission_key: %s\n  ca_file: authority/ca.crt\n' \
    "$(mesh cert ca --dir authority)" >gil.yaml
printf 'mesh:\n  admission: open\n' >pat.yaml
mesh cert issue "$(mesh keygen --data-dir gil)" -c gil.yaml --dir authority --out gil/node.crt
for node in gil pat; do
    mesh run -c $node.yaml --name $node --bind 127.0.0.1:0 --data-dir $node &
    await mesh set "note/$node" "from $node" --data-dir $node
    mesh leaders init --key authority/ca.key --data-dir $node
    mesh claim "task/$node" --wait --data-dir $node -- true
done

for node in ada gil pat; do
    mesh status -o json --data-dir $node >$node.json
    mesh down --data-dir $node
done
wait
# No later start reads the logs, tokens and locks.
tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1767225600 \
    --exclude=log --exclude=token --exclude='*.lock' --exclude='*.sock' \
    ada bob gil pat authority/ca.crt ada.backup invitation ./*.json ./*.yaml | gzip -9n >"$archive"
