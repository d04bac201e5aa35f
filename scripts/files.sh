#!/bin/sh
# Installs or removes the binary with its unit, settings, manual pages and completions: files.sh install | remove
#
#   PREFIX, DESTDIR   as usual; UNITDIR and ZSHDIR are for distributions with other places
#   BINARY            the binary to install
#   GENERATOR         writes the manual pages and completions, if BINARY is for another architecture
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"

prefix=${PREFIX:-/usr/local}
root=${DESTDIR:-}
binary=${BINARY:-target/skep}
generator=${GENERATOR:-$binary}

installed=$root$prefix/bin/skep
unit=$root${UNITDIR:-$prefix/lib/systemd/system}/skep.service
settings=$root/etc/skep/skep.toml
manuals=$root$prefix/share/man/man1
bash=$root$prefix/share/bash-completion/completions/skep
zsh=$root${ZSHDIR:-$prefix/share/zsh/site-functions}/_skep
fish=$root$prefix/share/fish/vendor_completions.d/skep.fish

install_files() {
    [ -x "$binary" ] || fail "there is no $binary: run \`make dist\` first"
    # Renamed into place: a running binary can't be written to.
    install -D -m 755 "$binary" "$installed.new"
    mv -f "$installed.new" "$installed"
    install -d "${unit%/*}" "${settings%/*}" "$manuals" "${bash%/*}" "${zsh%/*}" "${fish%/*}"
    sed "s|/usr/local/bin/skep|$prefix/bin/skep|" deploy/release/skep.service > "$unit"
    [ -e "$settings" ] || install -m 644 docs/skep.toml "$settings"
    "$generator" manual "$manuals"
    "$generator" completion bash > "$bash"
    "$generator" completion zsh > "$zsh"
    "$generator" completion fish > "$fish"
    [ -n "$root" ] || echo "installed $installed"
    if [ -z "$root" ] && [ -d /run/systemd/system ]; then
        systemctl daemon-reload
        echo "start it with: systemctl enable --now skep"
    fi
}

case ${1:-} in
    install) install_files ;;
    remove) rm -f "$installed" "$unit" "$bash" "$zsh" "$fish" "$manuals/skep.1" "$manuals"/skep-*.1 ;;
    *) fail "usage: scripts/files.sh install | remove" ;;
esac
