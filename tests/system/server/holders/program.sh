# The command line and the agent. `Role` in programs.rs describes what they do.
quorate=$1
name=$HOLDERS_NAME
ttl=${HOLDERS_TTL}s
export STEP='echo $HOLDERS_NAME $QUORATE_FENCING_TOKEN $HOLDERS_WORKER >> "$HOLDERS_FILE"'

key=$HOLDERS_KEYS

# The arguments are the state, and optionally the address, which is also the id of the service.
register() {
    address=${2:-10.0.0.1}
    curl --silent --show-error --fail --retry 30 --retry-delay 1 --retry-connrefused -X PUT \
        --data '{"Name":"'"$name"'","ID":"'"$address"'","Address":"'"$address"'","Port":80,"Meta":{"state":"'"$1"'"}}' \
        "$QUORATE_CONSUL/v1/agent/service/register"
}

deregister() {
    curl --silent --show-error --fail -X PUT "$QUORATE_CONSUL/v1/agent/service/deregister/$key"
}

create_lease() { "$quorate" lease create --id "$key" --ttl 1h; }
register_name() { "$quorate" register "$key" --owner cli --lease "$key" --meta '{"state":"'"$1"'"}'; }
batch() {
    commands=$(seq -s , -f '{"'"$1"'":{"group":"'"$name"'","member":"'"$key"':%g"}}' "$HOLDERS_COUNT")
    echo "[$commands]" | "$quorate" batch >/dev/null
}

attempt() {
    eval "$2"
    case "$HOLDERS_PROGRAM $?" in *" 0") result=ok ;; "cli 2") result=unknown ;; *) result=failed ;; esac
    echo "$1/$key $result $HOLDERS_WORKER" >> "$HOLDERS_FILE"
}

# The arguments are the commands of the preparation, of the first call and of the later call.
write_twice() {
    attempt ready "$1"
    read -r _
    attempt first "$2"
    [ ! -e "$HOLDERS_FILE.fault" ] || QUORATE_ENDPOINTS=${QUORATE_ENDPOINTS#*,}
    attempt later "$3"
    read -r _
}

case "$HOLDERS_PROGRAM $HOLDERS_ROLE" in
"cli Election")
    # The work runs as an orphan in its own session, and ignores SIGTERM.
    exec "$quorate" lock "$name" --owner "$HOLDERS_WORKER" --ttl "$ttl" -- sh -c '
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
"cli Rewriter")
    case $HOLDERS_WRITES in
    Leave) write_twice : '"$quorate" join "$name" "$key" --meta {}' '"$quorate" leave "$name" "$key"' ;;
    OtherLease) write_twice create_lease 'register_name up' 'register_name draining' ;;
    Batch) write_twice : 'batch join' 'batch leave' ;;
    Revoke) write_twice create_lease '"$quorate" lease revoke "$key"' 'create_lease && register_name draining' ;;
    Create) write_twice : create_lease '"$quorate" lease revoke "$key"' ;;
    esac ;;
"agent Rewriter")
    "$quorate" agent --dns 127.0.0.1:0 --registrations "$HOLDERS_FILE.$key" &
    case $HOLDERS_WRITES in
    Metadata) write_twice 'register new $key.kept && register new $key' 'register up $key' 'register draining $key' ;;
    Release) write_twice 'register new $key.kept' 'register up $key' deregister ;;
    OnlyService) write_twice 'curl --silent --retry 30 --retry-delay 1 --retry-connrefused "$QUORATE_CONSUL/v1/catalog/services"' \
        'register up $key' deregister ;;
    esac
    kill $! ;;
esac
