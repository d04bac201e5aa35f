#!/bin/busybox sh
# shellcheck shell=dash
# Process 1 of the machine that run.sh boots. It uses the parts of Skep that depend on the architecture: system calls and their
# filter, netlink, eBPF, and ciphers.
set -eu
export PATH=/bin HOME=/root

# Containers need pivot_root(2), which does not work on the kernel's initial file system.
if [ $# -eq 0 ]; then
    /bin/busybox --install -s /bin
    mkdir /new && mount -t tmpfs -o mode=755 root /new && cp -a /bin /lib /init /new
    exec switch_root /new /init switched
fi
mkdir -p /dev /etc /proc /root /run /sbin /sys /tmp /var/lib
mount -t devtmpfs dev /dev && mount -t proc proc /proc && mount -t sysfs sys /sys && mount -t cgroup2 cgroup /sys/fs/cgroup
ln -s /bin/busybox /sbin/modprobe && modprobe tun
trap '[ $? -eq 0 ] || tail -n 30 /run/skep-lab/lab/*/daemon.log; poweroff -f' EXIT

n1() {
    skep lab exec n1 -- skep "$@"
}

# $1: a text that the output must contain. The other arguments: the command.
expect() {
    wanted=$1 && shift
    output=$("$@" 2>&1) || true
    case $output in
        *"$wanted"*) echo "ok: $*" ;;
        *) echo "failed: $*: \"$wanted\" is not in: $output" && exit 1 ;;
    esac
}

skep lab up --nodes 2
expect arm64 n1 version
mkdir -p /image/bin && cp /bin/busybox /image/bin
cat > /image/Dockerfile <<'END'
FROM scratch
COPY bin /bin
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir /www && uname -m > /www/index.html
END
n1 build --quiet --tag web /image
expect 'not permitted' n1 run --rm web unshare -U true
expect "'/device': Operation not permitted" n1 run --rm web sh -c 'mknod /device c 60 1; cat /device'
expect 'No such device' n1 run --rm --device-cgroup-rule 'c 60:1 r' web sh -c 'mknod /device c 60 1; cat /device'
expect 33554432 n1 run --rm --memory 32m web cat /sys/fs/cgroup/memory.max

n1 network create --driver overlay --attachable --opt encrypted net
n1 service create --quiet --name web --constraint node.hostname==n2 --network net --publish 8080:80 web httpd -f -h /www
expect aarch64 skep lab exec outside -- timeout 60 wget -q -O - http://192.168.77.1:8080/
expect aarch64 n1 run --rm --network net web timeout 60 wget -q -O - http://web/
expect httpd n1 exec web.1 ps
skep lab down
echo "all passed"
