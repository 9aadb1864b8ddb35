#!/bin/sh
# A launchctl that runs the jobs. Like the real one, `bootout` returns before the job has ended, and
# `bootstrap` refuses a job that is loaded. The call that contains $FAILING fails, or "the job".
PATH=/usr/bin:/bin
case "$*" in *$FAILING*) echo refused >&2; exit 1 ;; esac
job=$HOME/jobs/$(basename "${3:-$2}" .plist)

# The strings in the lines $1 of the plist.
strings() {
    sed -n "$1s|.*<string>\(.*\)</string>|\1|p" "$job/plist" | sed 's/&lt;/</g; s/&gt;/>/g; s/&amp;/\&/g'
}

case $1:$2 in
print:gui/*/*)
    [ -d "$job" ] || exit 113
    if [ ! -s "$job/code" ]; then
        printf '\tstate = running\n\tlast exit code = (never exited)\n'
    else
        printf '\tstate = not running\n\tlast exit code = %s\n' "$(cat "$job/code")"
        [ ! -e "$job/unloading" ] || rm -r "$job"
    fi
    ;;
bootstrap:gui/*)
    mkdir -p "$HOME/jobs" && mkdir "$job" && cp "$3" "$job/plist" || exit 5
    [ "$(strings '/>Label</')" = "${job##*/}" ] || exit 5
    [ "$FAILING" != "the job" ] || { echo "78: EX_CONFIG" >"$job/code"; exit; }
    cd "$(strings '/>WorkingDirectory</')" || exit 5
    set -f
    IFS='
'
    {
        $(strings '/<array>/,/<\/array>/') &
        echo $! >"$job/pid"
        wait $!
        echo $? >"$job/code"
    } </dev/null >>"$(strings '/>StandardErrorPath</')" 2>&1 &
    until [ -s "$job/pid" ]; do sleep 0.05; done
    ;;
bootout:gui/*/*)
    touch "$job/unloading" || exit 3
    [ -s "$job/code" ] || kill "$(cat "$job/pid")"
    ;;
esac
