# Makes the machine of a lab look like a new installation: what is written below /etc, /usr and /var stays in memory, and ends with
# the machine. $1: the cgroup for containers. $2: the public key that may log in. $3: the directory with sshd. $4: its host key.
# $5: the directory with the contexts of those who log in.
set -eu
mount -t tmpfs tmpfs /mnt
mkdir /mnt/var
mount --bind /var /mnt/var
layer() {
    mkdir -p "/mnt/upper$2" "/mnt/work$2"
    mount -t overlay overlay -o "lowerdir=$1,upperdir=/mnt/upper$2,workdir=/mnt/work$2" "$2"
}
for directory in /etc /usr; do layer "$directory" "$directory"; done
mount -t tmpfs tmpfs /var
mount -t tmpfs tmpfs /run
mkdir -p /var/lib/dpkg /var/log /var/tmp /run/systemd/system /run/sshd
ln -s /run /var/run
layer /mnt/var/lib/dpkg /var/lib/dpkg
# Containers have this file so that packages start no service.
rm -rf /etc/skep /usr/local/bin/skep /usr/sbin/policy-rc.d
mkdir /etc/skep
# Changed settings, which no installation may replace.
echo "cgroup-parent = \"$1\"" > /etc/skep/skep.toml

# Stands for systemd. It starts the daemon of the installed unit.
mkdir -p /usr/local/sbin
cat > /usr/local/sbin/systemctl <<'END'
#!/bin/sh
unit=$(ls /usr/local/lib/systemd/system/skep.service /usr/lib/systemd/system/skep.service 2>/dev/null | head -n 1)
running() { [ -e /run/daemon ] && kill -0 "$(cat /run/daemon)" 2>/dev/null; }
start() {
    running && return
    binary=$(sed -n 's/^ExecStart=\([^ ]*\) .*/\1/p' "$unit")
    setsid "$binary" daemon < /dev/null >> /run/daemon.log 2>&1 &
    echo $! > /run/daemon
    until "$binary" --context default version > /dev/null 2>&1; do running || exit 1; sleep 0.05; done
}
stop() {
    running || return
    kill "$(cat /run/daemon)"
    while running; do sleep 0.05; done
}
words=$*
for word; do case $word in -*) shift ;; *) break ;; esac; done
case $1 in
    cat) [ -n "$unit" ] ;;
    is-active) running ;;
    is-enabled) echo enabled ;;
    enable | start) case $words in *--now* | *start*) start ;; esac ;;
    disable | stop) case $words in *--now* | *stop*) stop ;; esac ;;
    restart | try-restart) stop; start ;;
esac
END
chmod 755 /usr/local/sbin/systemctl

# sshd has a user of its own, and refuses users with a locked password.
grep -q '^sshd:' /etc/passwd || echo 'sshd:x:998:65534::/run/sshd:/usr/sbin/nologin' >> /etc/passwd
echo 'ann:*:4321:65534::/:/bin/sh' >> /etc/passwd
sed -i 's/^root:[^:]*:/root:*:/' /etc/shadow
cp "$2" /mnt/authorized_keys
cp "$4" /mnt/host_key
chmod 600 /mnt/host_key
export LD_LIBRARY_PATH="$3/usr/lib/$(uname -m)-linux-gnu:$3/lib/$(uname -m)-linux-gnu"
exec "$3/usr/sbin/sshd" -f /dev/null -h /mnt/host_key -o UsePAM=no -o StrictModes=no -o PidFile=none \
    -o AuthorizedKeysFile=/mnt/authorized_keys -E /run/sshd.log \
    -o "SetEnv=PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DOCKER_CONFIG=$5"
