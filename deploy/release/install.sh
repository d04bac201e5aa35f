#!/bin/sh
# Installs Skep on this machine from a release, replaces an older version, or removes it. See `usage` below.
#
# It writes only below /usr/local, /etc/skep and /var/lib/skep, and asks before it changes anything.
set -eu
umask 022

# Address of the directory with the files of a release. A release has its own address here.
releases=${SKEP_RELEASES:-}

prefix=/usr/local
binary=$prefix/bin/skep
unit=$prefix/lib/systemd/system/skep.service
settings=/etc/skep/skep.toml
# The settings file as this version brings it. A file that differs from it was changed by somebody.
original=$prefix/share/doc/skep/skep.toml
data=/var/lib/skep
# The errors of `skep doctor` that Docker's engine causes. Its VXLAN port belongs to the kernel, not to a process.
of_docker='used by dockerd|port 4789/udp|through (docker|br-)'

usage() {
    cat <<END
usage: sh install.sh [--yes] [--docker | --no-docker] [--force] [FROM]
       sh install.sh --unpack=FILE [FROM]
       sh install.sh --remove [--yes]
       sh install.sh --purge [--yes]

FROM is the address or directory of a release, or its archive for this machine
(skep-VERSION-linux-ARCHITECTURE.tar.gz, with SHA256SUMS beside it). Without FROM,
the environment variable SKEP_RELEASES names the address.

  --yes        change the machine without asking
  --docker     also make the command docker, a link to skep (default: ask, if there is none)
  --no-docker  don't make it
  --force      install although \`skep doctor\` finds that this machine can't be a node
  --unpack     only write the binary to FILE; \`skep node add\` checks and installs it itself
  --remove     end all containers and remove the binary; images, volumes and settings stay
  --purge      remove them as well
END
}

say() {
    printf '%s\n' "$*"
}

fail() {
    printf 'install.sh: %s\n' "$*" >&2
    exit 1
}

# Asks a question on the terminal, also if this script comes through a pipe.
confirm() {
    [ "$yes" = no ] || return 0
    if ! ( : < /dev/tty ) 2>/dev/null; then fail "there is no terminal to ask on: give --yes"; fi
    printf '%s [y/N] ' "$1" > /dev/tty
    read -r answer < /dev/tty || answer=
    case $answer in y | Y | yes | Yes) return 0 ;; *) return 1 ;; esac
}

has() {
    command -v "$1" >/dev/null 2>&1
}

has_systemd() {
    [ -d /run/systemd/system ]
}

# Copies a file of the release into a directory. $1: its name.
fetch() {
    case $from in
        https://*)
            if has curl; then
                curl --fail --silent --show-error --location --proto '=https' --proto-redir '=https' \
                    --connect-timeout 20 --retry 2 --output "$files/$1" "$from/$1"
            elif has wget; then
                wget --quiet --https-only --timeout 20 --tries 3 --output-document "$files/$1" "$from/$1"
            else
                fail "install curl or wget first"
            fi || fail "$from/$1 can't be downloaded"
            ;;
        *://*) fail "$from: only https:// addresses are accepted" ;;
        *) cp "$from/$1" "$files/$1" || fail "$from/$1 can't be read" ;;
    esac
}

# Finds the archive for this machine, checks it, and unpacks it.
get_release() {
    arch=$(uname -m)
    case $arch in
        x86_64 | aarch64) ;;
        *) fail "there is no binary for $arch: only for x86_64 and aarch64" ;;
    esac
    [ -n "$from" ] || fail "where is the release? Give its address, its directory or its archive; --help explains it"
    name=
    if [ -f "$from" ]; then
        name=$(basename "$from")
        from=$(dirname "$from")
        [ -e "$from/SHA256SUMS" ] || fail "SHA256SUMS of the release is missing beside $name: put it there"
    fi
    from=${from%/}
    fetch SHA256SUMS
    : "${name:=$(sed -n "s/^[0-9a-f]* [ *]\(skep-.*-linux-$arch\.tar\.gz\)$/\1/p" "$files/SHA256SUMS" | head -n 1)}"
    [ -n "$name" ] || fail "$from has no archive for $arch"
    sum=$(sed -n "s/^\([0-9a-f]*\) [ *]$name$/\1/p" "$files/SHA256SUMS")
    [ -n "$sum" ] || fail "SHA256SUMS does not list $name"
    fetch "$name"
    [ "$(sha256sum < "$files/$name" | cut -d ' ' -f 1)" = "$sum" ] ||
        fail "$name has another checksum than SHA256SUMS says: it is damaged, or not from this release"
    tar -xzf "$files/$name" -C "$files"
    new=$files/${name%.tar.gz}
    "$new/bin/skep" --version >/dev/null || fail "the binary in $name does not run here; if $files is mounted with noexec, set TMPDIR"
    version=$("$new/bin/skep" --version | cut -d ' ' -f 2)
}

# The files of a release, relative to its directory, without the settings.
list_files() {
    ( cd "$new" && find bin lib share -type f )
}

# Prints the problems that the new binary finds. Fails if the machine can't be a node.
check_machine() {
    if found=$("$new/bin/skep" doctor); then possible=yes; else possible=no; fi
    say "$found" | awk '/^[^ ]/ { is_problem = /^(warning|error)/ } is_problem'
    # Skep is installed beside Docker before it takes over.
    errors=$(say "$found" | grep '^error' || true)
    if [ -n "$errors" ] && ! say "$errors" | grep -Evq "$of_docker" && has dockerd; then
        say "Docker's engine uses these ports or addresses. They are free after: skep migrate"
        possible=yes
    fi
    [ "$possible" = yes ] || [ "$force" = yes ] || fail "this machine can't be a node yet; --force installs Skep anyway"
}

# Puts the files of the release in place. All are copied beside the old ones first, so that a full disk changes nothing.
copy_files() {
    list_files > "$files/list"
    while IFS= read -r file; do
        if ! { mkdir -p "$(dirname "$prefix/$file")" && cp "$new/$file" "$prefix/$file.new"; }; then
            while IFS= read -r file; do rm -f "$prefix/$file.new" 2>/dev/null || true; done < "$files/list"
            fail "$prefix can't be written to, or is full; ${old:+Skep $old stays installed; }nothing was changed"
        fi
    done < "$files/list"
    # Renamed into place: a running binary can't be written to.
    while IFS= read -r file; do mv -f "$prefix/$file.new" "$prefix/$file"; done < "$files/list"
}

install_release() {
    [ ! -e /usr/bin/skep ] || fail "Skep is installed as a package here: install the new package instead"
    old=
    [ ! -x "$binary" ] || old=$("$binary" --version | cut -d ' ' -f 2)
    check_machine
    if [ -n "$old" ]; then
        say "This replaces Skep $old with $version. Containers continue to run while the daemon restarts."
    else
        say "This installs Skep $version below $prefix, with $settings, and starts its daemon."
    fi
    confirm "Continue?" || fail "nothing was changed"

    # Kept until the new daemon runs.
    [ -z "$old" ] || cp -p "$binary" "$files/old"
    copy_files
    mkdir -p /etc/skep
    if [ ! -e "$settings" ] || { [ -e "$original" ] && cmp -s "$settings" "$original"; }; then
        cp "$new/etc/skep/skep.toml" "$settings"
    elif ! cmp -s "$settings" "$new/etc/skep/skep.toml"; then
        say "$settings was changed and is kept; $original explains the settings of this version"
    fi
    cp "$new/etc/skep/skep.toml" "$original"
    list_files > "$prefix/share/doc/skep/files"
    start_daemon
    offer_docker
    say "Skep $version is installed. Next: skep swarm init, or skep run"
}

start_daemon() {
    if ! has_systemd; then
        say "There is no systemd here: start the daemon yourself ($binary daemon)"
        return
    fi
    systemctl daemon-reload
    if [ -z "$old" ]; then
        systemctl --quiet enable skep.service
    elif ! systemctl --quiet is-active skep.service; then
        say "The daemon was stopped, and stays so: systemctl start skep"
        return
    fi
    # Returns when the daemon is ready.
    if systemctl restart skep.service; then return; fi
    journalctl --unit skep.service --lines 10 --output cat >&2 || true
    [ -n "$old" ] || fail "the daemon did not start; the lines above say why"
    mv -f "$files/old" "$binary"
    systemctl reset-failed skep.service || true
    systemctl restart skep.service || true
    fail "the new daemon did not start, so Skep $old is in place again; the lines above say why"
}

offer_docker() {
    if [ "$docker" = no ] || has docker; then return; fi
    if [ "$docker" = yes ] || confirm "There is no command docker. Make it a link to skep, which has the same commands?"; then
        ln -s skep "$prefix/bin/docker"
        say "docker is a link to skep now"
    fi
}

remove() {
    [ ! -e /usr/bin/skep ] || fail "Skep is installed as a package here: remove that, with apt or dnf"
    [ -x "$binary" ] || [ -e "$data" ] || { say "Skep is not installed."; exit 0; }
    if [ "$action" = purge ]; then
        say "This ends all containers and removes Skep with its images, VOLUMES and settings ($data, /etc/skep)."
    else
        say "This ends all containers and removes Skep. Images, volumes and settings stay."
    fi
    confirm "Continue?" || fail "nothing was changed"
    if has_systemd && [ -e "$unit" ]; then systemctl --quiet disable --now skep.service || true; fi
    if [ -x "$binary" ]; then
        "$binary" halt || fail "some containers or networks could not be removed, so the binary stays; try again"
    fi
    if [ "$(readlink "$prefix/bin/docker" 2>/dev/null)" = skep ]; then rm -f "$prefix/bin/docker"; fi
    if [ -e "$prefix/share/doc/skep/files" ]; then
        while IFS= read -r file; do rm -f "$prefix/$file"; done < "$prefix/share/doc/skep/files"
    fi
    # `skep node add` installs the first two only, and `skep upgrade` adds the others.
    rm -f "$binary" "$unit" "$binary.previous" "$binary.new"
    rm -rf "$prefix/share/doc/skep"
    if has_systemd; then systemctl daemon-reload; fi
    if [ "$action" = purge ]; then rm -rf "$data" /etc/skep /run/skep; fi
    say "Skep is removed."
}

action=install yes=no docker=ask force=no from=$releases
while [ $# -gt 0 ]; do
    case $1 in
        --yes | -y) yes=yes ;;
        --docker) docker=yes ;;
        --no-docker) docker=no ;;
        --force) force=yes ;;
        --unpack=*) action=unpack to=${1#*=} ;;
        --remove) action=remove ;;
        --purge) action=purge ;;
        --help | -h) usage; exit 0 ;;
        -*) usage >&2; exit 2 ;;
        *) [ "$from" = "$releases" ] || fail "give one release: $from or $1"; from=$1 ;;
    esac
    shift
done

[ "$(id -u)" -eq 0 ] || fail "run this as root: sudo sh install.sh"
case $action in remove | purge) remove; exit 0 ;; esac
files=$(mktemp -d)
trap 'rm -rf "$files"' EXIT
get_release
if [ "$action" = unpack ]; then install -D -m 755 "$new/bin/skep" "$to"; else install_release; fi
