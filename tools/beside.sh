#!/bin/sh
# beside.sh IDLE MAIN runs two commands at once, and fails if either fails. IDLE's output comes last.
# IDLE gets only the CPU time that MAIN leaves, so it cannot disturb tests that depend on timing.
set -u
log=$(mktemp)
if command -v setsid >/dev/null && command -v chrt >/dev/null; then
    # Linux divides the CPU time between sessions before it looks at priorities.
    setsid sh -c 'echo 19 2>/dev/null >/proc/self/autogroup; exec chrt --idle 0 sh -c "$0"' "$1" >"$log" 2>&1 </dev/null &
    group=-$!
else
    nice -n 19 sh -c "$1" >"$log" 2>&1 </dev/null &
    group=$!
fi
idle=$!
trap 'kill -TERM $group; rm "$log"; exit 1' INT TERM HUP
sh -c "$2"
status=$?
wait $idle || status=1
cat "$log"
rm "$log"
exit $status
