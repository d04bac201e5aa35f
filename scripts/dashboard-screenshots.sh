#!/bin/sh
# Photographs each screen of the dashboard in a lab: three widths, light and dark, healthy and broken. Copies those of the documentation.
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"

lab=screenshots-$$
shell=$(mktemp -d)
trap 'rm -r "$shell"; target/skep lab down --name "$lab"' EXIT
target/skep lab up --name "$lab" --nodes 3 --managers 3 >/dev/null
target/skep -H "unix:///run/skep-lab/$lab/n1/skep.sock" image load --input target/whoami.tar
mkdir "$shell/bin"
cp "$(command -v busybox)" "$shell/bin"
for name in sh sleep nslookup uptime; do ln -s busybox "$shell/bin/$name"; done
tar -C "$shell" -c bin | target/skep -H "unix:///run/skep-lab/$lab/n1/skep.sock" image import - busybox
unshare --net sh -c 'ip link set lo up && exec "$@"' - node web/browser/screenshots.mjs target/skep "$lab" "$out/screenshots"
cp "$out/screenshots/broken-overview-1024-dark.png" docs/images/dashboard-overview.png
cp "$out/screenshots/healthy-service-1024-light.png" docs/images/dashboard-service.png

# The forms need a Git server and backups, which the test of daily work has.
SCREENSHOTS=$(realpath "$out/screenshots") "$cargo" test --workspace --locked --test clusters daily_work_needs_no_terminal
cp "$out/screenshots/editor-1280.png" docs/images/dashboard-editor.png
cp "$out/screenshots/stack-1280.png" docs/images/dashboard-stack.png
