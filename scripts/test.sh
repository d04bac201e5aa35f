#!/bin/sh
# Runs all tests, and lists at the end what they could not try on this machine: nobody reads the output of tests that pass.
# `make untested` reads that list from target/untested.txt.
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"
# The list is also needed after a failure.
set +e

if "$cargo" nextest --version >/dev/null 2>&1; then
    log=$out/nextest/default/junit.xml
    rm -f "$log"
    "$cargo" nextest run --workspace --locked --no-fail-fast && "$cargo" test --workspace --locked --doc --quiet
    status=$?
else
    # Without nextest, tests share a process. They run one after the other, because some count what their process uses, and
    # virtual machines and clusters need the machine for themselves.
    log=$out/test.log
    {
        "$cargo" test --workspace --locked --no-fail-fast -- --show-output --test-threads=1
        echo $? > "$log.status"
    } 2>&1 | tee "$log"
    status=$(cat "$log.status")
fi

grep -o 'UNTESTED: [^<]*' "$log" | sort -u > "$out/untested.txt"
echo "UNTESTED on this machine: $(grep -c . "$out/untested.txt")"
cat "$out/untested.txt"
exit "$status"
