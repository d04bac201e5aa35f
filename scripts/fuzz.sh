#!/bin/sh
# Feeds damaged and hostile input to parsers, with libFuzzer. $1: the seconds for each target, then the targets; by default all.
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"

seconds=$1
shift
[ $# -gt 0 ] || set -- specification frames archive dockerfile reference manifest registry compose dns docker_state node_report

# The flags do not apply to build scripts, because .cargo/config.toml names the target.
flags="--cfg fuzzing -L native=/usr/lib/$arch-linux-gnu -C passes=sancov-module"
for coverage in level=4 inline-8bit-counters pc-table trace-compares; do
    flags="$flags -C llvm-args=-sanitizer-coverage-$coverage"
done
RUSTFLAGS=$flags "$cargo" build --manifest-path fuzz/Cargo.toml --locked --target-dir "$out/fuzz"

# An input also fails if it takes too much time or memory. It may be long enough to show work that grows with its square.
for target; do
    found=$out/fuzz/found/$target
    mkdir -p "$found"
    seeds=fuzz/seeds/$target
    [ -d "$seeds" ] || seeds=
    "$out/fuzz/$arch-unknown-linux-gnu/debug/$target" -max_total_time="$seconds" -verbosity=0 -print_final_stats=1 \
        -timeout=5 -rss_limit_mb=768 -max_len=262144 \
        -artifact_prefix="$out/fuzz/$target-" "$found" ${seeds:+"$seeds"}
done
