#!/usr/bin/env bash
# usage: make-repairs.sh BINARY ARCHIVE
# Like make-folders.sh, for what release 0.1.4 adds; ../compat/repairs.rs opens it.
set -euo pipefail
# shellcheck source=tools.sh
source "$(dirname "$0")/tools.sh"

# amy is alone, and one task in her leaders.tasks gets damaged. The folder `damaged` is hers at the
# time when she has set those files aside.
start amy 3101 up
at amy task budget --size-mib 900 --tasks 500000 --timeout 1m
printf "<%d>$(printf '%03990d' 0)\n" {1..1200} | at amy task add bulk --lines --id part --timeout 2m >/dev/null
at amy task throttle bulk --rate 600/m --burst 5 --concurrency 2
# A snapshot is due after 2,000 entries. curl sends one request for each number.
post amy 'claims/filler/[1-2000]' '{"action":"take","nonce":1,"ttl_ms":2000}' >/dev/null
at amy status -o json >amy.json
stop amy
offset=$(grep -abo '<7>0' amy/leaders.tasks | sed -n '1s/:.*//p')
printf = | dd of=amy/leaders.tasks bs=1 seek="$offset" conv=notrunc status=none
start amy 3101 up
await test -e amy/leaders.aside-1/reason.txt
stop amy
cp -a amy damaged

# Her recovery leaves a placeholder for that task. A worker then takes a list of three tasks: it
# finishes one, gives one back, and with the third holds the queue back.
start amy 3101 up
at amy leaders recover --yes --timeout 2m
seq 3 | at amy task add listed --lines --id part --timeout 2m
taken=$(post amy lists/listed '{"take":[1,2,3],"worker":1,"ttl_ms":600000}')
mapfile -t fences < <(grep -o '"fence":[0-9]*' <<<"$taken" | uniq)
post amy lists/listed "{\"finish\":[{\"id\":\"part-1\",${fences[0]},\"result\":\"one\"}],\"give_back\":[2],\"worker\":1}"
post amy tasks/listed/part-3 "{${fences[2]},\"action\":\"retry_later\",\"delay_ms\":86400000,\"hold_queue\":true}"
at amy backup amy.backup --with-keys --timeout 2m
crash amy
mesh restore amy.backup --newest --data-dir restored

# cal has moved from east to west, and keeps the log, a file and the values of east in region-east.
start ben 3102 up --always-on --region west
start cal 3103 join "$(at ben invite)" --region east
start dee 3104 join "$(at ben invite --no-lead)" --region east
await test -e cal/leaders-region.wal
await at cal task add near "of east" --id kept --scope region
echo "of east" | at cal file put near - --scope region
for node in cal dee; do at $node set "note/$node" "of east" --scope region; done
await prints "of east" cal get note/dee --scope region
stop dee
stop cal
start cal 3103 up --region west
stop cal
stop ben
test -e cal/region

# The disk of fox has gone back in time, and fox has written since. Only gus has its value
# `displaced`, and the two have not met yet.
start gus 3105 up
start fox 3106 join "$(at gus invite --no-lead)"
stop fox
cp -a fox snapshot
start fox 3106 up
at fox set displaced "before the rollback"
await shows gus displaced "before the rollback"
stop fox
stop gus
rm -r fox && mv snapshot fox
start fox 3106 up
at fox set later "after the rollback"
stop fox

pack amy damaged restored amy.backup amy.json ben cal fox gus
