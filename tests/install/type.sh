#!/bin/sh
# Types the line $2 of a guide into the terminal of the machine $1. `follow` calls it; run.sh limits the time.
set -eu
# shellcheck source=tests/install/ssh.sh
. "$(dirname "$0")/ssh.sh"
case $1 in
    server) n=1 ;;
    laptop) n=2 ;;
    *) echo "there is no machine $1" >&2 && exit 1 ;;
esac

if [ "$2" = reboot ]; then
    boot_id='cat /proc/sys/kernel/random/boot_id'
    before=$(on $n "$boot_id")
    # The connection may end before the answer.
    on $n reboot || true
    until now=$(on $n "$boot_id" 2> /dev/null) && [ "$now" != "$before" ]; do sleep 2; done
    exit
fi

# Each line has its own connection, so a file keeps what a terminal would: the variables and the directory.
on $n "set -o pipefail; [ ! -e ~/.terminal ] || . ~/.terminal
$2
status=\$?; { export -p; echo cd \"\$PWD\"; } > ~/.terminal; exit \$status"
