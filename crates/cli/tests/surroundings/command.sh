# Starts a background process that survives Ctrl-C and SIGHUP, and then does what the test says.

(trap '' HUP; exec sleep 600) >/dev/null 2>&1 &
echo $$ $PPID $! >command

read -r code <lines
if [ "$code" = ask ]; then
    read -r code </dev/tty || exit 3
fi
exit "$code"
