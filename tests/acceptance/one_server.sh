# Shared by the scripts that point a Python tool at one server. They source this file with their
# arguments. It changes to the root of the repository, installs the requirements.txt beside the
# script, and sets `program` and the temporary directory `dir`.

program=${1:+$(realpath "$1")}
here=$(realpath "$(dirname "$0")")
cd "$here/../../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
program=${program:-$target/debug/quorate}

venv=$target/$(basename "$here")-venv
if ! cmp -s "$here/requirements.txt" "$venv/installed.txt"; then
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --requirement "$here/requirements.txt"
    cp "$here/requirements.txt" "$venv/installed.txt"
fi
export PATH=$venv/bin:$PATH PYTHONDONTWRITEBYTECODE=1

dir=$(mktemp -d -p "$target")
finish() {
    [ "$?" = 0 ] || tail -n 20 "$dir/log"
    jobs -p | xargs --no-run-if-empty kill 2>/dev/null || true
    wait
    rm -rf "$dir"
}
trap finish EXIT

# Starts a server with further flags, and waits until it is ready. Sets `url`, and its process id
# `node`.
start_server() {
    "$program" serve --http 127.0.0.1:0 --peer 127.0.0.1:0 --data "$dir/data" "$@" >"$dir/log" 2>&1 &
    node=$!
    until url=$(grep --only-matching --no-messages --perl-regexp 'serves \K\S+' "$dir/log"); do
        kill -0 "$node"
        sleep 0.2
    done
    "$program" health --http "${url#http://}" --ready --wait 60
}
