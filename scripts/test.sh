#!/bin/sh
# Runs the tests, and lists at the end what they could not try on this machine: nobody reads the output of tests that pass.
# `make untested` reads that list from target/untested.txt.
# `test.sh long` runs the long tests instead, and writes target/untested-long.txt.
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"
# The list is also needed after a failure.
set +e

# The ignored tests of modules named `long`, and tests that occupy the machine for long. `make test` keeps the
# virtual machines that cover ipvlan, VLANs, IPVS, SCTP and cgroup v2.
long='test(long::)
    or test(vm::tests_pass_with_cgroup_v1_and_v2)
    or test(vm::tests_pass_with_selinux)
    or test(applications::shop::)
    or test(network::growth::all_nodes_of_a_large_cluster)
    or test(versions::install::)
    or test(versions::upgrade::an_upgrade_loses_no_request)'

if [ "${1:-}" = long ]; then
    profile=long untested=$out/untested-long.txt
    set -- --run-ignored all --filterset "$long"
else
    profile=default untested=$out/untested.txt
    set -- --filterset "not ($long)"
fi

# setup.sh puts these there if the machine lacks them.
PATH=$(realpath -m "$out/test-clients/docker"):$PATH:$(realpath -m "$out/test-clients/nextest")
log=$out/nextest/$profile/junit.xml
rm -f "$log"
"$cargo" nextest run --workspace --locked --tests --no-fail-fast --profile $profile "$@" &&
    { [ $profile = long ] || "$cargo" test --workspace --locked --doc --quiet; }
status=$?

grep -o 'UNTESTED: [^<]*' "$log" | sort -u > "$untested"
echo "UNTESTED on this machine: $(grep -c . "$untested")"
cat "$untested"
exit "$status"
