#!/bin/sh
# Builds an earlier version, and replaces the nodes of its cluster one by one. $1: a tag or commit; by default the last tag.
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"

# Without a tag: the oldest version whose formats Skep reads.
from=${1:-$(git describe --tags --abbrev=0 2>/dev/null || echo 1865e963)}

# Outside of the checkout, because cargo would apply both configurations.
sources=${TMPDIR:-/tmp}/skep-earlier
# Its own build directory: cargo gives the crates of both versions the same names, and compares only times.
earlier=$(realpath -m "$out/earlier")

rm -rf "$sources"
git worktree prune
git worktree add --quiet --detach "$sources" "$from"
(cd "$sources" && scripts/setup.sh build && CARGO_TARGET_DIR=$earlier CARGO_PROFILE_DEV_DEBUG=0 "$cargo" build --locked -p skep)
git worktree remove --force "$sources"

"$cargo" build --locked -p skep -p skep-whoami -p skep-image -p skep-tests
scripts/build.sh test-image
"$built/debug/upgrade" --from "$earlier/$arch-unknown-linux-gnu/debug/skep"
