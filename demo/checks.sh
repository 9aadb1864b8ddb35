# How steps.sh prints its commands and checks their results. A failed check ends it with code 1.

fail() { echo "demo: FAILED: $*" >&2; exit 1; }
trap 'fail "line $LINENO of steps.sh has exit code $?"' ERR
indent() { sed 's/^./    &/'; }

# Milliseconds. Before version 5, bash has only whole seconds.
now() {
    local seconds=${EPOCHREALTIME:-$SECONDS.000000}
    echo $((10#${seconds/./} / 1000))
}
step() { printf '\n%s\n' "$1"; began=$(now); }
# Prints a result, with the time since the previous one or the start of the step.
ok() {
    local took=$(($(now) - began)) fraction=
    [[ -z ${EPOCHREALTIME:-} ]] || fraction=$(printf .%02d $((took % 1000 / 10)))
    echo "  ok: $1 ($((took / 1000))$fraction s)"
    began=$(now)
}

# Prints a command so that it can be copied.
show() {
    local word line='  $'
    for word; do
        if [[ $word == *[\ \*]* ]]; then line="$line '$word'"; else line="$line $word"; fi
    done
    echo "$line"
}

show_for_nodes() { echo "  \$ for n in $NODES; do $* --node \$n; done"; }

# Prints and runs a command that has to succeed. Its output stays in $out.
# usage: [QUIET=1] run COMMAND...
run() {
    show "$@"
    out=$("$@" 2>&1) || fail "exit code $? of '$*': $out"
    [[ -n $out && -z ${QUIET:-} ]] || return 0
    # A list of single words or numbers takes one line.
    if [[ $out == *" "* ]]; then echo "$out"; else paste -sd ' ' - <<<"$out"; fi | indent
}

# usage: refused CODE COMMAND...    Prints and runs a command that has to fail with this exit code.
refused() {
    local code=0
    show "${@:2}"
    out=$("${@:2}" 2>&1) || code=$?
    ((code == $1)) || fail "exit code $code instead of $1 of '${*:2}': $out"
    sed -n 1p <<<"$out" | indent
}

# usage: expect TEXT COMMAND...    The command has to succeed, and print exactly this text.
expect() {
    out=$("${@:2}") || fail "exit code $? of '${*:2}'"
    [[ $out == "$1" ]] || fail "'${*:2}' printed '$out' instead of '$1'"
}

# Repeats a command that has no option to wait, until its output matches a pattern.
# usage: [NEVER=PATTERN] eventually PATTERN COMMAND...
eventually() {
    local deadline=$((SECONDS + 45))
    until out=$("${@:2}" 2>error.txt) && [[ $out == $1 ]]; do
        [[ -z ${NEVER:-} || $out != $NEVER ]] || fail "'${*:2}' printed '$out'"
        ((SECONDS < deadline)) || fail "'${*:2}' still prints '$out', not '$1'. $(<error.txt)"
        sleep 0.2
    done
}
