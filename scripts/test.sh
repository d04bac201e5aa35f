#!/bin/sh
# Runs the tests, and lists at the end what they could not try on this machine: nobody reads the output of tests that pass.
# `make untested` reads that list from target/untested.txt.
# `test.sh long` runs the ignored tests of all modules named `long` instead, and writes target/untested-long.txt.
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"
# The list is also needed after a failure.
set +e

if [ "${1:-}" = long ]; then
    profile=long untested=$out/untested-long.txt
    set -- --ignored long::
else
    profile=default untested=$out/untested.txt
    set --
fi

if "$cargo" nextest --version >/dev/null 2>&1; then
    log=$out/nextest/$profile/junit.xml
    rm -f "$log"
    "$cargo" nextest run --workspace --locked --no-fail-fast --profile $profile -- "$@" &&
        { [ $profile = long ] || "$cargo" test --workspace --locked --doc --quiet; }
    status=$?
else
    # Without nextest, tests share a process. They run one after the other, because some count what their process uses, and
    # virtual machines and clusters need the machine for themselves.
    log=$out/test.log
    {
        "$cargo" test --workspace --locked --no-fail-fast -- --show-output --test-threads=1 "$@"
        echo $? > "$log.status"
    } 2>&1 | tee "$log"
    status=$(cat "$log.status")
fi

grep -o 'UNTESTED: [^<]*' "$log" | sort -u > "$untested"
echo "UNTESTED on this machine: $(grep -c . "$untested")"
cat "$untested"
exit "$status"
