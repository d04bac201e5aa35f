# shellcheck shell=sh disable=SC2034
# The variables and functions that the scripts of the Makefile share. They run in the root of the checkout.
set -eu
cd "$(dirname "$0")/.."

cargo=${CARGO:-cargo}
# Cargo sets this variable itself for the programs that it starts.
unset CARGO
arch=$(uname -m)
out=${CARGO_TARGET_DIR:-target}
# .cargo/config.toml names the target and its flags, so each command shares what another one has compiled.
built=$out/$arch-unknown-linux-gnu
# setup.sh puts Node.js there if the machine lacks the required version.
node_home=$(realpath -m "$out/tools/node")
PATH=$node_home/bin:$PATH

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}
