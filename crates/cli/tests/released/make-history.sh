#!/usr/bin/env bash
# usage: make-history.sh BINARY ARCHIVE
# Like make-folders.sh, for what release 0.1.5 adds; ../compat/history.rs opens it. Much of that
# takes weeks to arise, so the clocks begin 100 days earlier, and skip ahead.
set -euo pipefail
# shellcheck source=tools.sh
source "$(dirname "$0")/tools.sh"

HOUR=3600 DAY=86400
cc -shared -fPIC -o skip.so "$here/../../../../labs/harness/skip.c"
head -c 8 /dev/zero >skipped
export SKIPPED_TIME=$work/skipped
preload=$work/skip.so:$preload
shift=$((shift - 100 * DAY))
skip_to() { python3 "$here/skip-time.py" skipped "$@"; }
agree() { [ "$(at "$1" digest)" = "$(at "$2" digest)" ]; }
number() { grep -o "\"$1\":[0-9]*" | sed -n '1s/.*://p'; }

# usage: take QUEUE    Prints the fence of an attempt at ivy.
take() {
    post ivy "attempts/$1" "{\"nonce\":$((RANDOM + 1))$RANDOM,\"wait_ms\":60000}" | number fence
}

# usage: delegate QUEUE ID SUBQUEUE SUBTASKS    The next task of QUEUE, ID, waits for the SUBTASKS.
delegate() {
    local fence
    fence=$(take "$1")
    post ivy "queues/$3" "{\"tasks\":$4,\"parent\":{\"queue\":\"$1\",\"id\":\"$2\",\"fence\":$fence}}"
    post ivy "tasks/$1/$2" "{\"action\":\"await_subtasks\",\"fence\":$fence,\"call\":7,\"read_calls\":[]}"
}

# usage: update KEY VALUE
update() {
    rm -f lock
    curl -fsSN --unix-socket ivy/control.sock "http://node/v1/updates/$1" >lock &
    await grep -q '"id"' lock
    post ivy "updates/$1?id=$(sed -n 's/.*"id":"\([^"]*\)".*/\1/p' lock)" "$2" -X PUT
    wait $!
}

# usage: fill NAME TASKS    Leaves all that the release adds to the table, in queues that begin
# with NAME. The budget forgets in the largest queue, so TASKS has to rise with each call.
fill() {
    local name=$1 tasks=$2

    # The first task of the batch `job` is cancelled, and then forgotten.
    seq 2 | at ivy task add "$name-full" --lines --id job
    at ivy task cancel "$name-full" job-1
    at ivy work "$name-full" --until-empty -- cat
    seq "$tasks" | at ivy task add "$name-full" --lines --id filler --timeout 1m >/dev/null
    at ivy task cancel "$name-full" --all --timeout 1m
    at ivy task budget --tasks $(($(at ivy task budget -o json | number used_tasks) - 1)) --force
    await lacks '"job-1"' ivy task list "$name-full" -o json
    at ivy task budget --tasks 500000

    # `root` waits for `branch`, which waits for `leaf`. The other subtask of `root` is done.
    at ivy task add "$name-roots" short --id root
    delegate "$name-roots" root "$name-branches" '[{"id":"done","body":"a"},{"id":"branch","body":"b"}]'
    post ivy "tasks/$name-branches/done" \
        "{\"action\":\"finish\",\"fence\":$(take "$name-branches"),\"result\":\"of done\"}"
    delegate "$name-branches" branch "$name-leaves" '[{"id":"leaf","body":"c"}]'

    # The cancellation of `parent-1` has reached `child-1`. The budget would forget them before
    # `job-1` if they were in no batch.
    at ivy task add "$name-cancelled" short --id parent-1
    delegate "$name-cancelled" parent-1 "$name-cancelled" '[{"id":"child-1","body":"d"}]'
    at ivy task cancel "$name-cancelled" parent-1

    # Each kind of wait remembers when it began, so that an outage counts.
    at ivy task add "$name-delayed" short --id delayed --in 2d
    at ivy task add "$name-held" short --id held
    post ivy "tasks/$name-held/held" \
        "{\"action\":\"retry_later\",\"fence\":$(take "$name-held"),\"delay_ms\":86400000,\"hold_queue\":true}"
    at ivy task throttle "$name-rated" --rate 1/h --burst 1
    seq 2 | at ivy task add "$name-rated" --lines --id part
    post ivy "tasks/$name-rated/part-1" "{\"action\":\"finish\",\"fence\":$(take "$name-rated"),\"result\":\"\"}"
    at ivy claim "$name-done" --done-for 2d --wait -- true

    update "$name-plan" first
    update "$name-plan" second
}

# usage: count NUMBER...    Each number gets a start of ivy, and so a share of its own.
count() {
    for number; do
        stop ivy
        start ivy 3101 up
        at ivy incr visits "$number"
        post ivy keys/highest "{\"max\":$number}"
        post ivy keys/lowest "{\"min\":-$number}"
    done
}

# ivy is the only voter. After a week, `old-1` is overdue, and only its unfinished batch keeps it.
KNHK_MESH_LEADERS__FAILOVER_TIMEOUT_MS=60000 start ivy 3101 up --always-on
at ivy task add slow alone --id alone --timeout 2m
at ivy task add slow "a week old" --id old-1
at ivy work slow --until-empty -- cat
at ivy task add slow last --id old-2
skip_to $((7 * DAY + 2 * HOUR)) ivy/control.sock
await lacks '"alone"' ivy task list slow -o json
# These shares are added up after 30 days.
count 1 2 4

# jon is an admin and a learner. He renews the pass of kit, whose original ends on day 97.
start jon 3102 join "$(at ivy invite --admin)"
start kit 3103 join "$(at ivy invite --no-lead)"
await prints '"links":2' kit status -o json
stop ivy
cp kit/membership original
skip_to $((80 * DAY))
is_renewed() { ! cmp -s kit/membership original; }
await is_renewed
start ivy 3101 up
await prints '"links":2' ivy status -o json

# Four members go. The runner leaves nothing visible, and is forgotten. The visitor leaves a value
# and a share of a counter. What lea leaves has expired, and is erased. wes is retired.
start runner 0 join "$(at ivy invite --ephemeral)"
start visitor 0 join "$(at ivy invite --ephemeral)"
start lea 0 join "$(at ivy invite --no-lead)"
start wes 0 join "$(at ivy invite --no-lead)"
for node in runner visitor lea wes; do at $node status -o json >$node.json; done
await at runner task add ci "of the runner" --id build
at runner work ci --until-empty -- cat
for node in runner lea; do at $node set "log/$node" "$(long 7)" --ttl 1h; done
for node in visitor wes; do at $node set "note/$node" "from $node"; done
at visitor incr visits 100
await shows ivy note/wes "from wes"
for node in runner visitor wes; do stop $node; done
at lea leave
wait "${pid[lea]}"
await at ivy retire wes
# This copy of kit has all their records.
await agree ivy kit
stop kit
cp -a kit stale
start kit 3103 up

for day in {81..99}; do
    skip_to $((day * DAY))
    await prints '"links":2' ivy status -o json
    await agree ivy kit && await agree ivy jon
    sleep 2
done
lacks '"author":"runner"' ivy task show ci build -o json --timeout 1m

# jon hides a value of oli, who has left. ivy archives it, and dates that at her next hourly pass.
start oli 0 join "$(at ivy invite --no-lead)"
at oli set note/oli "from oli"
at oli leave
wait "${pid[oli]}"
await lacks '"oli"' jon peers -o json
at jon del note/oli
# No command shows the archive. jon erases the value at his next search, within 10 s.
sleep 15
skip_to $((100 * DAY))
await prints '"links":2' ivy status -o json
sleep 5
count 8 16 32

# The message fails at its only delivery, and returns to kit.
await at kit send reader@ivy poison --as sender
at ivy inbox --wait --keep --as reader --timeout 1m
has_returned() {
    curl -sN --max-time 1 --unix-socket ivy/control.sock \
        'http://node/v1/inbox/stream?agent=reader&max_deliveries=1' || true
    prints poison kit inbox --keep --as sender
}
await has_returned

# A snapshot is due after 2,000 entries. It has `early`, and `late` is only in the log.
await at ivy task list
fill early 600
post ivy 'claims/filler/[1-2000]' '{"action":"take","nonce":1,"ttl_ms":2000}' >/dev/null
fill late 700
await prints '"current":["ivy","jon"]' ivy status -o json
await agree ivy kit && await agree ivy jon
for node in ivy kit; do at $node status -o json >$node.json; done
at ivy backup ivy.backup --with-keys --timeout 2m
stop kit
crash ivy
stop jon
test -e ivy/renewals
mesh restore ivy.backup --newest --data-dir restored

# The disk of sam goes back, and loses a message. He notes a hole when the next one arrives.
start sam 3104 up
start tia 3105 join "$(at sam invite --no-lead)"
at tia set first "before the snapshot"
at tia incr count 1
await shows sam count 1
stop sam
cp -a sam sam.snapshot
at tia send sam lost
stop tia
cp -a tia tia.snapshot
start sam 3104 up
start tia 3105 up
await lacks '"queued"' tia sent -o json
stop sam
rm -r sam && mv sam.snapshot sam
start sam 3104 up
at tia send sam arrived
await prints arrived sam inbox --keep

# tia gives the slot of `first` to another key. Then her disk goes back, and she uses that slot for
# `first` again. She also has the lost message again. The folders `*-apart` have not met since.
at tia incr count 10
at tia del first
for try in {1..60}; do
    records=$(at tia status -o json | number records)
    at tia set "new/$try" "in the forgotten time"
    if [ "$(at tia status -o json | number records)" = "$records" ]; then break; fi
    sleep 1
done
((try < 60))
echo "new/$try" >reused.key
await agree sam tia
stop tia
stop sam
rm -r tia && mv tia.snapshot tia
start tia 3105 up
at tia set first "after the rollback"
at tia incr count 100
stop tia
cp -a sam sam-apart
cp -a tia tia-apart

start sam 3104 up
start tia 3105 up
await shows tia count 111
await prints "went back in time" tia inbox --keep
await agree sam tia
at tia backup tia.backup --with-keys
stop tia
stop sam

pack ivy jon kit stale restored ivy.backup sam tia {sam,tia}-apart tia.backup reused.key ./*.json
