#!/bin/sh
# Checks the client for macOS or Windows. It also runs on these systems.
#
#   client.sh test TARGET    runs the unit tests of the client's crates
#   client.sh check TARGET   runs clippy for these crates; needs neither a linker nor a C compiler for the target
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"

crates='-p skep -p skep-cli -p skep-client -p skep-common -p skep-compose -p skep-model -p skep-patterns -p skep-terminal -p skep-top -p skep-web'

# shellcheck disable=SC2086 # one word for each option
case ${1:-} in
    test) "$cargo" test --locked --target "$2" $crates --lib --bins --no-fail-fast -- --quiet ;;
    check)
        # A table with the name of its library replaces the build script of ring, which compiles C.
        ring=$(sed -n '/^name = "ring"/{n;s/.*"\(.*\)"/\1/p;}' Cargo.lock | tr . _)
        "$cargo" clippy --locked --target "$2" --config "target.$2.ring_core_${ring}_.rustc-link-lib=[]" \
            $crates --lib --bins --tests -- --deny warnings
        ;;
    *) fail "usage: scripts/client.sh test TARGET | check TARGET" ;;
esac
