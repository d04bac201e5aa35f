# Runs in a node of a lab, and installs Debian's ufw and firewalld there only. Neither is started.
# $1: the unpacked packages, $2: a directory for the node's changes, which outlives a reboot, $3: the lab's directory in /run.
set -eu
for directory in usr etc; do
    mkdir -p "$2/$directory" "$2/$directory.work"
    mount -t overlay overlay -o "lowerdir=$1/$directory:/$directory,upperdir=$2/$directory,workdir=$2/$directory.work" "/$directory"
done
# The node must not reach the host's message bus.
run=$(mktemp -d -p "$2")
mkdir -p "$run/dbus" "$run/${3#/run/}"
# The daemon may mount the namespace of a container between the next steps.
mount --make-shared "$(findmnt --noheadings --output TARGET --target "$3" | tail -n 1)"
mount --rbind "$3" "$run/${3#/run/}"
mount --rbind "$run" /run
mount -t tmpfs tmpfs /var/log

# What the script of the package does.
cp -n /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw/
cat >/run/dbus/config <<END
<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>
END
dbus-daemon --config-file=/run/dbus/config --fork >/dev/null 2>&1
