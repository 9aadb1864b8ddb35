# Kills the nodes and the MCP server of a test machine when standard input has a line or ends.
#
# They have process groups of their own and may be paused, so a signal to the test run misses them.
# The test run holds the other end of the input, which therefore ends even after SIGKILL.
# usage: sh watchdog.sh HOME_OF_THE_MACHINE
home=$1
read -r _

nodes=$(ls "$home/knhk-mesh" 2>/dev/null | sed -n 's/^node-\([0-9]*\)\.sock$/\1/p')
for pid in $nodes $(cat "$home/mcp.pid" 2>/dev/null); do
    # A process that was killed leaves its id behind, which another one may have by now.
    if grep -qsxzF "HOME=$home" "/proc/$pid/environ"; then
        kill -KILL "$pid"
    fi
done
