# What the scripts of the lab can call. Each wait ends the script if its event does not come.

# Ends the script as failed, and shows all windows.
fail() {
    echo "failed: $*" >&2
    for window in $(terminal list-sessions -F '#S' 2>/dev/null); do
        echo "---- window $window" >&2
        screen "$window" >&2
    done
    exit 1
}

# usage: eventually COMMAND...    Repeats the command until it succeeds.
eventually() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < deadline)) || fail "not within 120 s: $*"
        sleep 0.3
    done
}

# usage: expect PATTERN TEXT
expect() { grep -qE -- "$1" <<<"$2" || fail "expected $1 in: $2"; }

# usage: prints PATTERN COMMAND...
prints() { "${@:2}" 2>&1 | grep -E -- "$1" >/dev/null; }

# usage: mesh MACHINE...    The first founds a mesh, and the others join it.
mesh() {
    local name options=(--detach --bind 127.0.0.1:0 --name)
    on "$1" knhk-mesh up "${options[@]}" "$1" >/dev/null || fail "$1 did not start"
    for name in "${@:2}"; do
        on "$1" knhk-mesh invite 2>/dev/null |
            on "$name" knhk-mesh join "${options[@]}" "$name" >/dev/null || fail "$name did not join"
    done
}

# usage: refuse MACHINE STATUS BODY [HEADERS]    The model refuses that machine, until `accept`.
refuse() {
    jq -n --argjson status "$2" --argjson body "$3" --argjson headers "${4:-"{}"}" \
        '{$status, $body, $headers}' >"/srv/$1/refusal.new"
    mv "/srv/$1/refusal.new" "/srv/$1/refusal.json"
}
accept() { rm "/srv/$1/refusal.json"; }

# Interactive clients run in windows of tmux.
terminal() { tmux -u -S /srv/tmux.sock "$@"; }
screen() { terminal capture-pane -p -J -S - -t "$1" | sed 's/ *$//' | grep -v '^[ ─]*$'; }
key() { terminal send-keys -t "$1" "${@:2}"; }
is_closed() { ! terminal has-session -t "$1" 2>/dev/null; }

# usage: open WINDOW MACHINE COMMAND...
open() { terminal new-session -d -x 200 -y 50 -s "$1" on "${@:2}"; }

# usage: await WINDOW PATTERN
await() { eventually prints "$2" screen "$1"; }

# usage: say WINDOW TEXT
say() {
    key "$1" -l -- "$2"
    eventually prints "$(sed 's/[^[:alnum:] ]/./g' <<<"${2: -20}")" screen "$1"
    # The clients take an Enter that follows at once for a part of pasted text.
    sleep 0.7
    key "$1" Enter
}

# usage: open_claude WINDOW MACHINE [ARGUMENT...]
open_claude() {
    open "$1" "$2" claude "${@:3}"
    await "$1" 'for shortcuts|shift\+tab'
}

# usage: open_codex WINDOW MACHINE [ARGUMENT...]    It trusts new hooks, as `setup` advises.
open_codex() {
    open "$1" "$2" codex "${@:3}"
    if [[ -f /srv/$2/.codex/hooks.json ]] && ! grep -q trusted_hash "/srv/$2/.codex/config.toml"; then
        await "$1" 'Hooks need'
        key "$1" 2
        sleep 1
        key "$1" Enter
        eventually grep -q trusted_hash "/srv/$2/.codex/config.toml"
    fi
    await "$1" 'GPT.*~/'
}
