# A user's script, which has paused one job and then runs its arguments.

# It survives the signals for its whole group, to report the status. Children inherit no trap.
trap : INT HUP PIPE

sh -c 'kill -STOP $$' &
echo $$ $! >caller
read -r _ <lines

sh -c 'echo $$ >subject; exec "$@"' sh "$@"
status=$?

# Its own exit could orphan the group, and so end the paused job. The test kills it instead.
trap '' HUP
echo $status >status
exec sleep 600
