#!/bin/bash
# Follows docs/guides/from-docker-swarm.md in a lab: a Docker Swarm of three locked managers and two workers, with two stacks of web servers
# and one with PostgreSQL in a volume. A client of each stack counts its failed requests. `make test-migration` calls it.
#
# The stacks publish their ports in host mode, because Docker's routing mesh needs IPVS, which some kernels lack.
#
# $1: at-once or node-by-node. $2: the directory with skep and whoami.tar. $3: the directory with PostgreSQL's unpacked packages.
set -euo pipefail
way=$1 built=$(realpath "$2") postgresql=$(realpath "$3")
export SKEP_LAB=migration-$$
work=/var/lib/skep-$SKEP_LAB
net=192.168.77
programs=/$(cd "$postgresql" && echo usr/lib/postgresql/*/bin)

# The first argument of these functions is the number of a node.
on() { "$built/skep" lab exec "n$1" -- "${@:2}"; }
docker() { command docker --host "unix://$work/$1/socket" "${@:2}"; }
migrate() {
    echo "n$1: skep migrate ${2:-}"
    on "$1" skep migrate --yes --docker-root "$work/$1/data" --docker-exec-root "$work/$1/exec" --unlock-key - "${@:2}" <<< "$key"
}
start_docker() {
    mkdir "$work/$1"
    on "$1" dockerd --config-file "$work/daemon.json" --data-root "$work/$1/data" --exec-root "$work/$1/exec" \
        --pidfile "$work/$1/pid" --host "unix://$work/$1/socket" --cgroup-parent "/skep-lab-$SKEP_LAB/docker" &> "$work/$1/log" &
    engines[$1]=$!
}
stop_docker() {
    local n
    for n; do on "$n" kill "$(cat "$work/$n/pid")"; done
    for n; do wait "${engines[$n]}"; done
    for n; do on "$n" umount --lazy --quiet "$work/$n/data" || true; done
}

eventually() {
    local deadline=$((SECONDS + 300))
    until "$@" &> "$work/said"; do
        [ $SECONDS -lt $deadline ] || { echo "FAILED: $*: $(cat "$work/said")"; exit 1; }
        sleep 0.5
    done
}
outside() { "$built/skep" lab exec outside -- "$@"; }
get() { outside curl --fail --silent --max-time 5 --output /dev/null "http://$net.$1:$2/"; }
sql() { outside "$postgresql$programs/psql" "host=$net.5 user=postgres connect_timeout=5" -qtAc "$1"; }
# One request to each stack. Web clients try the next node if one does not answer, as a load balancer does.
shop() { get 5 8080 || get 4 8080 || get 3 8080 || get 2 8080 || get 1 8080; }
blog() { get 1 8081 || get 2 8081 || get 3 8081 || get 4 8081 || get 5 8081; }
db() { sql 'insert into orders values (1)'; }
client() {
    while [ -e "$work/load" ]; do
        if "$1" &> /dev/null; then echo "ok $EPOCHREALTIME"; else echo failed; fi
        sleep 0.2
    done > "$work/$1.requests"
}
is_served() { tail -n 1 "$work/$1.requests" | grep ok; }
has_no_tasks() { [ -z "$(docker "$1" ps --quiet)" ]; }

create_docker_swarm() {
    echo "${DAEMON_JSON:-"{}"}" > "$work/daemon.json"
    for n in 1 2 3 4 5; do start_docker $n; done
    for n in 1 2 3 4 5; do eventually docker $n load --input "$built/whoami.tar"; done
    mkdir -p "$work/image/"{bin,etc,data}
    cp /bin/busybox "$work/image/bin/sh"
    echo 'postgres:x:70:70::/data:/bin/sh' > "$work/image/etc/passwd"
    touch "$work/image/data/keep"
    chown 70:70 "$work/image/data"
    cat > "$work/image/start" <<END
[ -d /data/db ] || { $programs/initdb -N -A trust /data/db && echo 'host all all all trust' > /data/db/pg_hba.conf; }
exec $programs/postgres -D /data/db -h '*' -k ''
END
    tar -c -C "$postgresql" . -C "$work/image" bin/sh etc/passwd data start | docker 5 import - postgres
    docker 1 swarm init --autolock --advertise-addr $net.1
    key=$(docker 1 swarm unlock-key --quiet) token=$(docker 1 swarm join-token --quiet worker)
    for n in 2 3; do docker $n swarm join --token "$(docker 1 swarm join-token --quiet manager)" $net.1; done
    for n in 4 5; do docker $n swarm join --token "$token" $net.1; done
    docker 1 node update --label-add disk=large n5
    deploy shop 'image: whoami' 80 8080 'mode: global'
    deploy blog 'image: whoami' 80 8081 'mode: global'
    deploy db 'image: postgres, command: sh /start, user: postgres, stop_signal: SIGINT, volumes: ["data:/data"]' 5432 5432 \
        'placement: { constraints: [node.labels.disk==large] }'
}

# $1: the stack. $2: settings of its service. $3, $4: target port and published port. $5: settings below `deploy`.
deploy() {
    docker 1 stack deploy --resolve-image never --compose-file - "$1" 2>&1 <<END
version: "3.8"
services:
  main: { $2, ports: [{ target: $3, published: $4, mode: host }], deploy: { endpoint_mode: dnsrr, $5 } }
networks: { default: { driver: overlay } }
volumes: { data: {} }
END
}

all_nodes_answer() {
    for n in 1 2 3 4 5; do eventually get $n 8080 && eventually get $n 8081; done
}

at-once() {
    stop_docker 1 2 3 4 5
    migrate 1 --replicas 0
    for n in 2 3; do migrate $n --join $net.1; done
    for n in 4 5; do migrate $n --join $net.1 --token "$token"; done
    migrate 1 --start
}

leave_docker() {
    eventually docker 1 node update --availability drain "n$1"
    eventually has_no_tasks "$1"
    eventually docker "$1" swarm leave
    stop_docker "$1"
}

node-by-node() {
    cp -a "$work/1/data/swarm" "$work/swarm"
    leave_docker 4
    migrate 4 --store "$work/swarm" --replicas 0
    migrate 4 --start shop blog
    eventually get 4 8080 && eventually get 4 8081
    docker 1 service rm shop_main blog_main
    docker 1 service scale --detach db_main=0
    leave_docker 5
    migrate 5 --join $net.4 --token "$token"
    migrate 4 --start db
    for n in 3 2; do
        eventually docker 1 node demote n$n
        leave_docker $n
        migrate $n --join $net.4 --token "$token"
    done
    stop_docker 1
    migrate 1 --join $net.4
}

trap 'rm -f "$work/load"; "$built/skep" lab down; rm -rf "$work"' EXIT
mkdir -m 700 "$work" "$work/lib"
# For psql. The other libraries of the packages are those of this machine.
cp "$postgresql"/usr/lib/*/libpq.so* "$work/lib"
export LD_LIBRARY_PATH=$work/lib
"$built/skep" lab up --nodes 5 --no-swarm > /dev/null
dockerd --version
create_docker_swarm > /dev/null
all_nodes_answer
eventually sql 'create table orders (amount int)'
nodes=$(docker 1 node ls --quiet | sort)
migrate 1 --check
for n in 1 2 3 4 5; do migrate $n --images; done

touch "$work/load"
for stack in shop blog db; do client $stack & done
for stack in shop blog db; do eventually grep ok "$work/$stack.requests"; done
"$way"
all_nodes_answer
for stack in shop blog db; do eventually is_served $stack; done
rm "$work/load"
wait

for stack in shop blog db; do
    awk -v stack=$stack '/failed/ { failed++ } /ok/ { if (last && $2 - last > gap) gap = $2 - last; last = $2 }
        END { printf "%s: %d of %d requests failed; longest gap: %.1f s\n", stack, failed, NR, gap }' "$work/$stack.requests"
done
rows=$(sql 'select count(*) from orders') acknowledged=$(grep -c ok "$work/db.requests")
echo "the database has $rows rows, and $acknowledged were acknowledged"
[ "$rows" -ge "$acknowledged" ] || { echo "FAILED: rows are lost"; exit 1; }
[ "$(on 1 skep node ls --quiet | sort)" = "$nodes" ] || { echo "FAILED: the nodes have other ids"; exit 1; }
if [ "$way" = node-by-node ] && grep -q failed "$work"/{shop,blog}.requests; then echo "FAILED: requests are lost"; exit 1; fi
for n in 1 2 3 4 5; do
    if on $n iptables-save | grep -v SKEP- | grep '^-A'; then echo "FAILED: n$n has firewall rules of Docker"; exit 1; fi
done
echo "everything works"
