#!/usr/bin/env bash
# usage: make-folders.sh BINARY ARCHIVE
# Lets the binary of a release write the folders that the tests in ../compat open, and packs them.
set -euo pipefail
# shellcheck source=tools.sh
source "$(dirname "$0")/tools.sh"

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
# What release 0.1.1 adds. `seq 9000` is too long for the leaders' log, so it is kept as a file.
if mesh task --help &>/dev/null; then
    printf '%0200000d' 7 | mesh file put docs/long - --data-dir bob
    echo here | mesh file put near - --scope region --ttl 7d --data-dir ada
    mesh file put deleted /dev/null --data-dir ada && mesh file del deleted --data-dir ada
    mesh pub news "on a topic" --data-dir ada
    mesh task add jobs short --id done --data-dir bob
    seq 9000 | mesh task add jobs - --id done-long --data-dir bob
    mesh work jobs --until-empty --data-dir bob -- cat
    mesh task add jobs short --id failed --attempts 1 --data-dir ada
    mesh work jobs --until-empty --data-dir ada -- sh -c 'echo broken >&2; exit 3' || true
    mesh task add jobs short --id cancelled --data-dir ada
    mesh task cancel jobs cancelled --data-dir ada
    mesh task add jobs short --id held --limit 7d --data-dir ada
    curl -fsS --unix-socket ada/control.sock -H 'content-type: application/json' \
        -d '{"nonce":1,"ttl_ms":86400000}' http://localhost/v1/attempts/jobs
    seq 9000 | mesh task add jobs - --id waiting-long --data-dir ada
    mesh task add jobs last --id blocked --after waiting-long --data-dir ada
fi
agree() { [ "$(mesh digest --scope "$1" --data-dir ada)" = "$(mesh digest --scope "$1" --data-dir bob)" ]; }
await agree mesh && await agree region
mesh down --data-dir bob
mesh send bob "not delivered yet" --data-dir ada
mesh invite --uses 1 --data-dir ada >invitation
mesh backup ada.backup --data-dir ada
restored=()
if mesh task --help &>/dev/null; then
    mesh backup keys.backup --with-keys --data-dir ada
    mesh restore keys.backup --newest --data-dir restored
    restored=(keys.backup restored)
fi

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

more=()
if mesh token --help &>/dev/null; then
    # shellcheck source=accidents.sh
    source "$here/accidents.sh"
fi
pack ada bob gil pat authority/ca.crt ada.backup "${restored[@]}" "${more[@]}" invitation ./*.json ./*.yaml
