# Shared by .ci/run and .ci/long, which source this file from the root of the repository.

target=${CARGO_TARGET_DIR:-target}

# A fresh checkout is built only once, so saving incremental state would be wasted time.
[ -z "${CI:-}" ] || export CARGO_INCREMENTAL=0

# The output of all tests so far.
log=$(mktemp)
trap 'rm -f "$log"' EXIT

step() { printf '\n== %s (%s s so far)\n' "$*" "$SECONDS"; }

# Installs any of the given Debian packages that are missing. Without apt-get or root, it only lists
# them, and the tests that need them are skipped.
need() {
    local package missing=() policy=/usr/sbin/policy-rc.d made= status=0
    for package in "$@"; do
        [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] ||
            missing+=("$package")
    done
    [ ${#missing[@]} != 0 ] || return 0
    if ! command -v apt-get >/dev/null || [ "$(id -u)" != 0 ]; then
        echo "Installing packages requires apt-get and root. Tests may need: ${missing[*]}"
        return 0
    fi
    echo "installing ${missing[*]}"
    # The tests start their own servers, so no package may start its service.
    [ -e "$policy" ] || { made=$policy && printf '#!/bin/sh\nexit 101\n' >"$made" && chmod +x "$made"; }
    apt-get update -qq &&
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null ||
        status=$?
    [ -z "$made" ] || rm -f "$made"
    return "$status"
}

# Installs what any test may rely on: a browser for the pages, Elixir for its client, Prometheus, a
# proxy, and tools for disks, namespaces and system calls.
need_common() {
    need gcc libc6-dev curl jq openssl python3 chromium chromium-driver elixir erlang-jiffy prometheus nginx-light \
        e2fsprogs iproute2 nftables strace xz-utils
}

# Installs Go from conda-forge, because Debian 12's is too old for the Go client, and puts it first
# in the PATH.
need_go() {
    local prefix
    prefix=$(realpath --canonicalize-missing "$target")/go-1.26.3
    [ -x "$prefix/bin/go" ] ||
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge go-nocgo=1.26.3
    export PATH=$prefix/bin:$PATH GOENV=$prefix/settings
    # The race detector needs a C compiler. A variable CC would make Cargo build everything again.
    go env -w CGO_ENABLED=1 CC=gcc
}

# Runs the Go client's tests against the program of the system suites. The arguments are passed to
# `go test`.
go_tests() {
    tests env QUORATE_PROGRAM="$(realpath "$target/system/quorate")" go test -C clients/go -race -count=1 "$@"
}

# Runs a test command, and saves its output for `summary`.
tests() {
    echo "\$ $*"
    "$@" 2>&1 </dev/null | tee -a "$log"
}

# Prints why tests were skipped, one line for each.
skips() { grep -o 'skipped: .*' "$log" || true; }

# Prints the counts of all tests so far. The harness counts a skipped test as passed.
summary() {
    skips
    awk '/^test result:/ { passed += $4; failed += $6 }
         /skipped: / { skipped += 1 }
         END { printf "%d passed, %d failed, %d skipped\n", passed - skipped, failed, skipped }' "$log"
}
