# A part of make-folders.sh: what release 0.1.2 adds, in folders that were left by kills, a recovery
# and departures. It lists them in `more`.

# kim is the only voter of the mesh and of its region. lou is an admin and a learner, and max has
# limited rights. far is in another region, so that each region has leaders.
start kim 3103 up --always-on
start lou 3104 join "$(at kim invite --admin)"
start max 3105 join "$(at kim invite --no-lead --role worker:lint --allow 'write:max/*')"
start far 3106 join "$(at kim invite)" --region far
for node in ned oli fay dan; do start $node 0 join "$(at kim invite --no-lead --uses 1)"; done
start pia 0 join "$(at kim invite --ephemeral --uses 1)"
at kim status -o json >kim.json

# fay is frozen, dan is denied, and oli leaves. ned hides a value of kim, and one of oli, which goes
# into the archive.
for node in kim oli fay dan; do
    at $node set "note/$node" "from $node"
    for reader in kim ned; do await shows $reader "note/$node" "from $node"; done
done
at lou freeze fay && at lou deny dan && at oli leave
wait "${pid[oli]}"
await lacks '"oli"' ned peers -o json
at ned set note/kim "from ned" && at ned del note/oli
await shows kim note/kim "from ned"
# No command shows the archive. ned erases the value at its next search, within 10 s.
sleep 15
crash fay dan ned
# A start notes the values that others hide.
stop kim
start kim 3103 up
await prints '"links":4' kim status -o json

at kim token create linter --role worker:lint --allow 'write:lint/*' >token.secret
at kim invite --uses 1 --role reader >reader.invitation
printf '#!/bin/sh\n' >script && chmod +x script && at kim file put script script
await test -e lou/leaders-region.wal
await at kim claim near --scope region --wait -- true

# A signed batch with long contents and logs, a task with two attempts, and the order of those that wait.
{ echo short; long 1; echo; } | at lou task add lint --lines --id batch
at max work lint --until-empty -- sh -c 'echo checked >&2; cat'
at lou task add lint short --id retried
at max work lint --until-empty -- sh -c '[ "$KNHK_ATTEMPT" = 2 ] || { echo flaky >&2; exit 3; }; cat'
at lou task add lint short --id usual --after batch
long 2 | at lou task add lint - --id urgent --priority 5
at lou task add lint short --id delayed --in 7d

# Git tasks, one done and one waiting. Their base is a commit that shop.bundle lacks.
export GIT_CONFIG_GLOBAL=/dev/null GIT_{AUTHOR,COMMITTER}_{NAME=ada,EMAIL=ada@example.org}
git init -q -b main origin && git -C origin commit -q --allow-empty -m first
git -C origin bundle create -q ../shop.bundle HEAD main && git clone -q origin shop
(
    cd shop && echo base >base && git add base && git commit -q -m base
    at kim task add shop --git --id done "the first prompt"
    at lou work shop --worktree --until-empty -- sh -c 'cat >made'
    at kim task add shop --git --id waiting "the second prompt"
)

# The last writes before the kill are only in the write-ahead logs.
await lacks '"behind":["' kim status -o json
at pia set note/pia "from pia"
at kim set logged/key "only in the log"
at kim send ned "only in the log" && at lou send kim "only in the log"
at kim inbox --wait --keep
post kim keys/sold '{"increment":1}' -H 'idempotency-key: order-1'
post kim claims/logged/held '{"action":"take","nonce":1,"ttl_ms":86400000}' >held.json
at kim claim logged/done --wait -- true
at kim task add logged "only in the log" --id near --scope region
at kim task add logged "only in the log" --id last
await shows lou logged/key "only in the log"
crash kim lou far
stop max
# pia finds no member to which it could hand over.
at pia set note/pia "only at pia"
at pia down || true
wait "${pid[pia]}" || true

# sue recovers the leaders without what ray did last, and gives the id `taken` to another task. ray
# is killed when it has listed that conflict.
start ray 3107 up
start sue 3108 join "$(at ray invite --admin)"
at ray task add jobs short --id shared --timeout 1m
await prints '"current":["ray","sue"]' ray status -o json
stop sue
long 3 | at ray task add jobs - --id finished
at ray work jobs --until-empty -- cat
at ray claim deploy --wait -- true
at ray task add jobs unfinished --id unfinished
at ray task add jobs unfinished --id taken
stop ray
start sue 3108 up
at sue leaders recover --yes --timeout 1m
at sue task add jobs other --id taken --timeout 1m
start ray 3107 up
until [ -e ray/unmerged.jsonl ]; do kill -0 "${pid[ray]}"; done
crash ray
test -e ray/leaders.superseded
stop sue

# tom is a folder of release 5034089 that this release has migrated.
tar -xzf "$here/5034089/folders.tar.gz" tom token.yaml
mesh run -c token.yaml --bind 127.0.0.1:0 --data-dir tom &
await at tom set migrated yes
at tom status -o json >tom.json
at tom down
wait

more=(kim lou max oli pia ray sue tom token.secret reader.invitation shop.bundle)
