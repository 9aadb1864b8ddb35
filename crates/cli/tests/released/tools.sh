# What the scripts make-*.sh share. It takes their arguments, and enters an empty folder.

binary=$(realpath "$1") archive=$(realpath "$2") here=$(realpath "$(dirname "$0")")
cd "$(mktemp -d)"
work=$PWD
trap 'for node in "$work"/*/; do mesh down --data-dir "$node" &>/dev/null || true; done; rm -rf "$work"' EXIT
cc -shared -fPIC -o then.so "$here/../compat/then.c"
preload=$work/then.so
# The first second of 2026.
shift=$((1767225600 - $(date +%s)))
mesh() { LD_PRELOAD=$preload CLOCK_SHIFT=$shift BIRTH_TIME=1 XDG_RUNTIME_DIR=$work "$binary" "$@"; }
await() { for _ in {1..300}; do "$@" &>/dev/null && return; sleep 0.1; done; "$@"; }
at() { KNHK_MESH_DATA_DIR=$work/$1 mesh "${@:2}"; }
shows() { [ "$(at "$1" get "$2")" = "$3" ]; }
prints() { [[ $(at "$2" "${@:3}") == *"$1"* ]]; }
lacks() { ! prints "$@"; }
post() { curl -fsS --unix-socket "$1/control.sock" "http://node/v1/$2" -d "${@:3}"; }
# usage: start NODE PORT ARGUMENTS...    $pid[NODE] is the process, which runs in the background.
declare -A pid
start() {
    LD_PRELOAD=$preload CLOCK_SHIFT=$shift BIRTH_TIME=1 XDG_RUNTIME_DIR=$work \
        "$binary" "${@:3}" --name "$1" --bind "127.0.0.1:$2" --data-dir "$1" >/dev/null &
    pid[$1]=$!
    await prints '"state":"ready"' "$1" status -o json
}
stop() { at "$1" down && wait "${pid[$1]}"; }
crash() { for node; do kill -9 "${pid[$node]}"; done; for node; do wait "${pid[$node]}" || true; done; }
# Above 4 KiB, a body or result has a name, and is stored apart from its task.
long() { printf '%05000d' "$1"; }

# usage: pack FILE...    No later start reads the logs, tokens and locks.
pack() {
    tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1767225600 \
        --exclude=log --exclude=token --exclude='*.lock' --exclude='*.sock' "$@" | gzip -9n >"$archive"
}
