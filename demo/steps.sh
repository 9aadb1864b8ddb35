# The steps of `make demo`. demo/run starts this script in an empty folder, and ends its processes.
set -euo pipefail
source "$(dirname "$0")/checks.sh"
# All commands use the socket of this `dev`, and so no other node of this machine.
export KNHK_MESH_CONTROL_SOCKET=$PWD/dev.sock
NODES="0 1 2 3 4 5 6"

# The numbers of the nodes that store the queues and add up the totals.
voters() {
    knhk-mesh leaders --timeout 30s | awk '/^ +node-/ { print substr($1, 6) + 0 }'
}
count_voters() { voters | grep -c .; }
digests() { for node in $NODES; do knhk-mesh digest --node $node || return; done; }
count_digests() { digests | sort -u | grep -c .; }

step "Seven nodes start on loopback"
show export 'KNHK_MESH_CONTROL_SOCKET=$PWD/dev.sock'
show knhk-mesh dev --agents 7 --transport quic --for 90s '&'
exec 3< <(knhk-mesh dev --agents 7 --transport quic --for 90s 2>&1 | tee dev.log)
until [[ ${line:-} == "Ctrl-C ends it." ]]; do
    read -r line <&3 || fail "knhk-mesh dev has not started: $(<dev.log)"
    [[ $line != *" after "* ]] || indent <<<"$line"
done
eventually 3 count_voters
ok "7 nodes run, and 3 of them are voters"

step "A value reaches all nodes"
run knhk-mesh set greeting hello --timeout 30s
show_for_nodes knhk-mesh watch greeting --existing --count 1
for node in $NODES; do
    expect "greeting = hello" knhk-mesh watch greeting --existing --count 1 --node $node
done
ok "all 7 nodes have greeting = hello"

step "A job survives a killed worker"
show seq 20 '>numbers.txt'
seq 20 >numbers.txt
QUIET=1 run knhk-mesh task add squares --from numbers.txt --id n --timeout 30s
# This worker says which task it has begun, and never finishes it.
stall='knhk-mesh set begun $KNHK_TASK --timeout 30s; sleep 90'
show knhk-mesh work squares --node 1 --ttl 5s --timeout 30s -- sh -c "$stall" '&'
knhk-mesh work squares --node 1 --ttl 5s --timeout 30s -- sh -c "$stall" &
worker=$!
expect "begun = n-1" knhk-mesh watch begun --existing --count 1
eventually "*running at node-001*" knhk-mesh task show squares n-1
ok "the worker at node 1 holds task n-1"
show kill -9 '$!'
{ kill -9 $worker && wait $worker || (($? == 137)); } 2>/dev/null || fail "the worker had ended"
QUIET=1 run knhk-mesh work squares --node 2 -j 4 --until-empty --timeout 30s -I{} -- expr {} '*' {}
run knhk-mesh task results squares --timeout 30s
[[ $out == "$(awk '{ print $1 * $1 }' numbers.txt)" ]] || fail "the results are not the squares"
run knhk-mesh task show squares n-1 --timeout 30s
[[ $out == *node-001*"lost: "*node-002*done ]] || fail "n-1 has not gone from node 1 to node 2"
ok "20 of 20 results are right, and node 2 has repeated the task of the killed worker"

step "A minority is cut off, and heals"
# Two nodes that do not vote, so that the others keep their voters.
read -r a b _ <<<"$(tr ' ' '\n' <<<"$NODES" | grep -vxF "$(voters; echo 0)" | tr '\n' ' ')"
run knhk-mesh chaos partition $a $b
eventually '*"partitioned"*"no_majority"*' knhk-mesh status --node $a -o json
ok "node $a reports that it is cut off"
# Both sides go on writing, but only the majority decides who does what.
run knhk-mesh set side/minority 2 --node $a --timeout 30s
run knhk-mesh set side/majority 5 --node 0 --timeout 30s
refused 5 knhk-mesh get side/majority --node $a --timeout 30s
refused 5 knhk-mesh get side/minority --node 0 --timeout 30s
refused 7 knhk-mesh claim deploy --node $a --timeout 30s -- echo deployed
run knhk-mesh claim deploy --node 0 --wait -- echo deployed
[[ $out == deployed ]] || fail "the majority has not run the command"
ok "both sides write, neither sees the other, and only the majority gets the claim"
run knhk-mesh chaos heal
for node in $NODES; do
    expect "side/minority = 2" knhk-mesh watch side/minority --existing --count 1 --node $node
    expect "side/majority = 5" knhk-mesh watch side/majority --existing --count 1 --node $node
    eventually '*"problems":\[\]*' knhk-mesh status --node $node -o json
done
eventually 1 count_digests
ok "all 7 nodes are healthy, have both writes, and have the same digest"

step "Totals stay right beside a lying aggregator"
show_for_nodes knhk-mesh report load 10
for node in $NODES; do expect "" knhk-mesh report load 10 --node $node --timeout 30s; done
eventually 70 knhk-mesh aggregate sum load
run knhk-mesh chaos lie 1
liar=$(sed -n 's/^lying: node //p' <<<"$out")
voters | grep -x "${liar:-none}" >/dev/null || fail "the liar is not one of the aggregators"
# A new number shows that the total is computed during the lie. No reading may be doubled.
run knhk-mesh report load 15 --node 3 --timeout 30s
show_for_nodes knhk-mesh aggregate sum load
for node in $NODES; do
    NEVER='1??' eventually 75 knhk-mesh aggregate sum load --node $node
done
indent <<<"$out"
ok "all 7 nodes read 75, although node $liar, one of 3 aggregators, doubles its numbers"
run knhk-mesh chaos lie 3
show knhk-mesh aggregate sum load
eventually 150 knhk-mesh aggregate sum load
indent <<<"$out"
ok "the lies are real: if all 3 aggregators lie, the total is 150"

printf '\ndemo: all passed in %d s\n' $SECONDS
