#!/bin/sh
# What run.sh runs on the first machine, as root: the commands of install.md, upgrade.md and backups.md in docs/guides.
set -eu
cd /root/release

fail() {
    echo "FAILED: $*"
    journalctl --unit skep --lines 30 --output cat
    exit 1
}

run() {
    printf '\n# %s\n' "$*"
    begun=$(date +%s)
    # The path of the binary changes with the kind of installation.
    hash -r
    "$@" 2>&1 || fail "exit status $? of $*"
    echo "($(($(date +%s) - begun)) s)"
}

# Fails if anything of Skep is on the machine.
nothing_is_left() {
    left=$(
        find /etc /usr /var/lib /run /sys/class/net -name '*skep*' -o -lname '*skep*'
        pgrep -a skep || true
        nft list tables | grep skep || true
    )
    [ -z "$left" ] || fail "left behind: $left"
    printf '\nnothing of Skep is left\n'
}

# Runs a command, and fails if that restarts a container.
keeps_containers() {
    before=$(pgrep -x whoami) || fail "no container runs"
    run "$@"
    [ "$(pgrep -x whoami)" = "$before" ] || fail "a container was restarted"
}

start_container() {
    run skep load --input whoami.tar
    run skep run --detach --name web --restart always --publish 8080:80 whoami
}

# Stops the daemon with a signal, and waits until the watchdog has replaced it.
hang_daemon() {
    hung=$(systemctl show --property MainPID --value skep)
    kill -STOP "$hung"
    timeout 400 sh -c "while [ -e /proc/$hung ]; do sleep 1; done" && skep ps
}

all_nodes_answer() {
    for n in 1 2 3; do curl --fail --silent --show-error --max-time 60 --output /dev/null "http://192.0.2.$n:8080/" || return; done
}

echo "== the Debian package"
run dpkg --install ./skep_*_amd64.deb
start_container
keeps_containers dpkg --install ./skep_*_amd64.deb
keeps_containers hang_daemon
run systemctl is-active skep
run dpkg --purge skep
nothing_is_left

printf '\n== the RPM\n'
# The database of rpm is empty in Debian, so it lacks /bin/sh.
run rpm --install --nodeps ./skep-*.x86_64.rpm
start_container
run rpm --erase skep
run rm -r /var/lib/skep /run/skep
nothing_is_left

printf '\n== the installation script, from a web server\n'
openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout /root/key.pem -out /root/certificate.pem 2> /dev/null
openssl s_server -quiet -WWW -accept 127.0.0.1:443 -key /root/key.pem -cert /root/certificate.pem > /dev/null 2>&1 &
until ss -Hltn 'sport = 443' | grep -q .; do sleep 1; done
run env CURL_CA_BUNDLE=/root/certificate.pem sh install.sh --yes https://localhost
kill $!
run docker version
run skep doctor

printf '\n== a swarm of three\n'
run skep swarm init
run skep node add --manager root@192.0.2.2 root@192.0.2.3
run skep node add --manager root@192.0.2.2
run skep load --input whoami.tar
run skep service create --quiet --name web --mode global --publish 8080:80 whoami
run all_nodes_answer
keeps_containers sh install.sh --yes .

printf '\n== an upgrade, with locked managers\n'
run skep swarm update --autolock=true
{ cat /usr/local/bin/skep; echo other; } > other
keeps_containers skep upgrade --to other
run all_nodes_answer

printf '\n== the only manager is lost and restored\n'
run skep node demote m2 m3
until [ "$(skep node ls --format '{{.ManagerStatus}}' | grep -c '[a-z]')" = 1 ]; do sleep 1; done
export RESTIC_PASSWORD='of this test'
run skep backup create --repository /srv/backup
run sh install.sh --remove --yes
[ -d /var/lib/skep ] || fail "the data was removed"
run sh install.sh --purge --yes
nothing_is_left
run sh install.sh --yes .
run skep swarm restore /srv/backup
run skep service create --quiet --name later --constraint node.hostname==m3 whoami
run skep node ls
run all_nodes_answer
echo "everything works"
