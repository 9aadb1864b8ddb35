# Starts a background process that survives Ctrl-C and SIGHUP, and then does what the test says.

# The substitution ends when that process closes its output, so its traps are set by then.
background=$( (trap '' HUP INT; exec sleep 600 >/dev/null 2>&1) & echo $!)
echo $$ $PPID $background >command

read -r code <lines
if [ "$code" = ask ]; then
    read -r code </dev/tty || exit 3
fi
exit "$code"
