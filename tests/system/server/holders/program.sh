# The command line and the agent. `Role` in programs.rs describes what they do.
quorate=$1
name=$HOLDERS_NAME
ttl=${HOLDERS_TTL}s
export STEP='echo $HOLDERS_NAME $QUORATE_FENCING_TOKEN $HOLDERS_WORKER >> "$HOLDERS_FILE"'

register() {
    curl --silent --show-error --fail --retry 30 --retry-delay 1 --retry-connrefused -X PUT \
        --data '{"Name":"'"$name"'","Address":"10.0.0.1","Port":80,"Meta":{"state":"'"$1"'"}}' \
        "$QUORATE_CONSUL/v1/agent/service/register"
}

case "$HOLDERS_PROGRAM $HOLDERS_ROLE" in
"cli Election")
    # The work runs as an orphan in its own session, and ignores SIGTERM.
    exec "$quorate" lock "$name" --ttl "$ttl" -- sh -c '
        trap "" TERM
        (setsid sh -c "while $STEP; do sleep 0.02; done" &)
        sleep 100000' ;;
"cli Semaphore")
    exec "$quorate" lock "$name" --limit "$HOLDERS_LIMIT" --ttl "$ttl" -- \
        sh -c "for step in \$(seq $HOLDERS_STEPS); do $STEP; sleep 0.02; done" ;;
"cli Member" | "cli Service")
    exec "$quorate" run --group "$name" --member "$HOLDERS_WORKER" --ttl "$ttl" -- \
        "$quorate" watch --group "$name" --initial ;;
"cli Lister")
    while read -r _; do
        output=$("$quorate" members "$name" 2>&1) || exit
        case $output in *unsure*) kind=unsure ;; *) kind=sure ;; esac
        echo "$kind $(echo "$output" | grep -c "^$name ") $HOLDERS_WORKER" >> "$HOLDERS_FILE"
    done ;;
"agent Member")
    "$quorate" agent --dns 127.0.0.1:0 --registrations "$HOLDERS_FILE.registrations" &
    register new
    while read -r state; do register "$state"; done
    kill $! ;;
esac
