# Runs one Erlang node.
#
# With OTP's default net_ticktime (60 s) and net_setuptime (7 s), no node would notice a partition
# that lasts only seconds.
set -eu
data=$1 address=$2 distribution=$3 http=$4 peers=$5
[ -e "$data/registry_node.beam" ] || erlc -o "$data" registry_node.erl
cd "$data"
HOME=$data exec erl -noshell -noinput +sbwt none -name "n$distribution@$address" -setcookie quorate \
    -pa . -start_epmd false -epmd_module registry_node \
    -kernel inet_dist_use_interface "{$(echo "$address" | tr . ,)}" net_ticktime 1 net_setuptime 1 \
    prevent_overlapping_partitions true \
    -run registry_node start "$address" "$http" "$peers"
