#!/bin/sh
# Builds the binary and the demo image.
#
#   build.sh dev | release   target/skep and target/whoami.tar, with that profile of Cargo.toml
#   build.sh test-image      whoami.tar for cluster tests, from binaries that are compiled already
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"

# $1: the directory of the compiled binaries, $2: the archive.
pack_image() {
    "$1/skep-image-pack" "$1/whoami" whoami:latest "$2" 80/tcp >/dev/null
}

# $1: the profile, $2: its directory.
build() {
    "$cargo" build --profile "$1" --locked -p skep -p skep-whoami -p skep-image
    mkdir -p target
    # Renamed into place: a running binary can't be written to.
    install -s -m 755 "$2/skep" target/skep.new
    mv -f target/skep.new target/skep
    if ldd target/skep 2>/dev/null | grep -q '=>'; then fail "target/skep is not static"; fi
    pack_image "$2" target/whoami.tar
    stat -c '%n %s' target/skep target/whoami.tar | awk '{ printf "%s: %.1f MB\n", $1, $2 / 1e6 }'
}

case ${1:-} in
    dev) build dev "$built/debug" ;;
    release) build release "$built/release" ;;
    test-image) pack_image "$built/debug" "$built/debug/whoami.tar" ;;
    *) fail "usage: scripts/build.sh dev | release | test-image" ;;
esac
