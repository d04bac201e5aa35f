#!/bin/sh
# Starts new virtual machines with Debian and systemd, and runs a test in them. `make test-install` calls it after it has made the
# packages. Prints each command with its output and duration.
#
# The machines are in a network namespace of their own, and end with this script. Nothing outside of $2 is changed.
#
#   run.sh DIST WORK install WHOAMI               runs machine.sh on the first of three machines
#   run.sh DIST WORK production FOLLOW CLIENTS    follows docs/guides/production.md on a server and a laptop
#
# DIST: the directory with the release. WORK: a directory for the Debian. WHOAMI: the archive of that image.
# FOLLOW: the binary of tests/src/bin/follow.rs. CLIENTS: target/test-clients. All but DIST and WHOAMI are absolute paths.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
dist=$1 work=$2 test=$3
packages=linux-image-cloud-amd64,systemd-sysv,udev,dbus,iproute2,openssh-server,procps,nftables,curl,openssl,rpm
packages=$packages,ca-certificates,git,ufw

# Makes the disk from which all machines boot. Each one gets its address by its name.
make_debian() {
    root=$work/root
    rm -rf "$root"
    mkdir -p "$work"
    unshare --mount debootstrap --variant=minbase --include=$packages bookworm "$root" > "$work/debootstrap.log"
    rm -rf "$root/var/cache/apt/archives" "$root/var/lib/apt/lists" "$root/etc/hostname"
    : > "$root/etc/machine-id"
    : > "$root/etc/resolv.conf"
    for n in 1 2 3; do
        printf '[Match]\nName=eth0\nHost=m%s\n[Network]\nAddress=192.0.2.%s/24\nGateway=192.0.2.254\n' "$n" "$n" \
            > "$root/etc/systemd/network/m$n.network"
    done
    chroot "$root" systemctl --quiet enable systemd-networkd
    mkdir -p "$root/root/.ssh"
    ssh-keygen -q -t ed25519 -N '' -f "$root/root/.ssh/id_ed25519"
    cp "$root/root/.ssh/id_ed25519.pub" "$root/root/.ssh/authorized_keys"
    echo 'StrictHostKeyChecking accept-new' > "$root/root/.ssh/config"
    cp "$root/root/.ssh/id_ed25519" "$root/vmlinuz" "$root/initrd.img" "$work"
    mkfs.ext4 -q -F -d "$root" "$work/disk.new" 16G
    mv "$work/disk.new" "$work/disk"
    echo "$packages" > "$work/packages"
    rm -rf "$root"
}

if [ $$ != 1 ]; then
    [ "$(uname -m)" = x86_64 ] || { echo "this test needs an x86-64 machine" >&2; exit 1; }
    if ! grep -qsx "$packages" "$work/packages"; then echo "fetching Debian"; make_debian; fi
    exec timeout --foreground --signal KILL "${LIMIT:-7200}" unshare --fork --kill-child --pid --net "$0" "$@"
fi
trap 'exit 1' INT TERM
case $test in
    install) machines="1 2 3" ;;
    production) machines="1 2" ;;
esac

# With one emulated CPU, the replicas of Django need longer to start than a deployment waits.
emulator="qemu-system-x86_64 -nodefaults -display none -m 2048 -smp 2"
# Some hosts have /dev/kvm and can't run a kernel with it. A kernel that runs panics here, because it has no disk.
accelerator=tcg
# shellcheck disable=SC2086 # several words
if timeout 10 $emulator -no-reboot -accel kvm -kernel "$work/vmlinuz" -append 'console=ttyS0 panic=-1' -serial stdio < /dev/null 2>&1 |
    grep -q 'Kernel panic'; then accelerator=kvm; fi
echo "starting the machines with $accelerator; their consoles are in $work"
ip link set lo up
ip link add switch up type bridge
ip address add 192.0.2.254/24 dev switch
for n in $machines; do
    ip tuntap add "tap$n" mode tap
    ip link set "tap$n" master switch up
    # shellcheck disable=SC2086 # several words
    TMPDIR=$work setsid $emulator -accel $accelerator -kernel "$work/vmlinuz" -initrd "$work/initrd.img" \
        -append "root=/dev/vda rw console=ttyS0 quiet mitigations=off no_timer_check net.ifnames=0 systemd.hostname=m$n" \
        -drive "file=$work/disk,format=raw,if=virtio,snapshot=on" -serial "file:$work/console-$n" -device virtio-rng-pci \
        -netdev "tap,id=lan,ifname=tap$n,script=no,downscript=no" -device "virtio-net-pci,netdev=lan,mac=02:00:00:00:00:0$n" &
done

export SSH_KEY="$work/id_ed25519"
# shellcheck source=tests/install/ssh.sh
. "$here/ssh.sh"
for n in $machines; do
    until on "$n" true 2> /dev/null; do sleep 2; done
done

test_install() {
    tar -C "$dist" -c . | on 1 'mkdir release && tar -C release -x'
    on 1 'cat > release/whoami.tar' < "$1"
    on 1 'cat > machine.sh' < "$here/machine.sh"
    on 1 'sh machine.sh'
}

# Prepares only what the guide asks of its reader, and an internet. apt has no source there, so the disk has ufw already, turned off.
test_production() {
    rm -rf "$work/internet"
    "$here/internet.sh" "$2" "$work/internet" 192.0.2.254 192.0.2.1
    for n in $machines; do
        on "$n" 'cat >> /etc/ssl/certs/ca-certificates.crt' < "$work/internet/roots.pem"
        on "$n" 'echo nameserver 192.0.2.254 > /etc/resolv.conf && : > /etc/apt/sources.list'
    done
    tar -C "$dist" -c . | on 2 'mkdir release && tar -C release -x'
    tar -C "$here/../.." -c examples | on 2 'mkdir skep && tar -C skep -x'
    on 2 'git config --global user.name Anna && git config --global user.email anna@example.com'
    "$1" "$here/../../docs/guides/production.md" "$here/type.sh"
    on 1 'ufw status' | grep -x 'Status: active'
    echo "everything works"
}

shift 3
"test_$test" "$@"
