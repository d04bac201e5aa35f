#!/bin/sh
# Tests the client for Windows with Wine: first its unit tests, then it deploys a stack with a build to a lab, over TLS with a token.
# `make test-windows` calls it.
#
#   run.sh DIRECTORY   DIRECTORY has the binary for Linux, skep, and whoami.tar
set -eu
binaries=$(realpath "$1")
cd "$(dirname "$0")/../.."

target=x86_64-pc-windows-gnu
out=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$(mktemp -d)
server=192.168.77.1
export SKEP_LAB="windows$$" WINEPREFIX="$work/wine" WINEDEBUG=-all LC_ALL=C.UTF-8

fail() {
    printf 'test-windows: %s\n' "$*" >&2
    exit 1
}

lab() {
    "$binaries/skep" lab "$@"
}

# Runs a command on the laptop, which is the lab's machine without a daemon.
laptop() {
    lab exec outside -- env -u SKEP_HOST -u DOCKER_HOST "$@"
}

skep() {
    laptop SKEP_TOKEN="$token" timeout 300 wine "$out/$target/debug/skep.exe" "$@"
}

# Runs a command, and fails unless it succeeds and prints the text $1.
prints() {
    text=$1
    shift
    said=$("$@" 2>&1) || fail "$* has failed: $said"
    case $said in *"$text"*) printf 'ok: %s\n' "$*" ;; *) fail "$* has not printed '$text': $said" ;; esac
}

refused() {
    ! "$@"
}

clean_up() {
    wineserver --kill || true
    [ ! -e "/run/skep-lab/$SKEP_LAB" ] || lab down
    rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 1' INT TERM

"${CARGO:-cargo}" build --locked -p skep --target $target
wineboot --init 2>/dev/null
random=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll
[ -e "$random" ] || x86_64-w64-mingw32-gcc -shared -o "$random" tests/windows/random.c
TZ=Europe/Berlin INSTA_WORKSPACE_ROOT=$PWD CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=wine scripts/client.sh test $target
# Its sockets belong to the network of the process that has started it.
wineserver --kill || true
wineserver --wait

lab up --nodes 1
echo 'hosts = ["tcp://0.0.0.0:2376"]' >> "/run/skep-lab/$SKEP_LAB/n1/skep.toml"
lab restart n1
lab exec n1 -- skep load --input "$binaries/whoami.tar"
token=$(lab exec n1 -- skep token create laptop --role admin)

# A project as an editor on Windows leaves it: CRLF, and no file is executable.
project="$WINEPREFIX/drive_c/my shop"
mkdir -p "$project/app/bin" "$project/app/docker" "$project/conf/inner"
cd "$project"
crlf() {
    sed 's/$/\r/' > "$1"
}
install -m 644 "$(command -v busybox)" app/bin/busybox
echo private > app/bin/private.txt
echo bin/private.txt | crlf app/.dockerignore
echo 'from the laptop' > conf/inner/app.conf
echo GREETING=hello | crlf .env
crlf app/docker/Dockerfile <<'END'
FROM whoami
COPY bin /bin
RUN ["/bin/busybox", "--install", "/bin"]
RUN test ! -e /bin/private.txt && echo built > /built
END
crlf compose.yaml <<'END'
services:
  web:
    build: {context: ./app, dockerfile: docker/Dockerfile}
    environment: [GREETING]
    volumes: ['.\conf:/conf:ro', /etc/passwd:/node/passwd:ro]
    deploy:
      labels: {skep.http: shop.test, skep.http.port: "80"}
END

prints 'skep swarm init ssh://' refused skep status
prints 'only on Linux' refused skep daemon
prints lab skep context create lab --docker "host=tcp://$server:2376"
prints lab skep context use lab
prints windows/amd64 skep version
prints https://shop.test skep stack deploy shop
skep route ca > "$work/ca.pem"
prints 192.168.77. laptop curl --silent --show-error --fail --noproxy '*' --cacert "$work/ca.pem" \
    --resolve "shop.test:443:$server" https://shop.test/
prints '' skep status
prints 1/1 skep service ls
prints shop_web.1 skep service logs shop_web
# shellcheck disable=SC2016 # for the shell in the container
prints 'hello, built, from the laptop.' skep exec shop_web sh -c 'echo "$GREETING, $(cat /built), $(cat /conf/inner/app.conf)."'
echo typed | prints typed skep exec --interactive shop_web cat
container=$(skep ps --quiet --filter name=shop_web)
prints '' skep cp 'C:\my shop\conf' "$container:/copied"
prints '' skep cp "$container:/copied" 'C:\my shop\back'
prints 'from the laptop' cat back/inner/app.conf
task=$(skep service ps --quiet shop_web)
prints '' skep stack deploy shop
[ "$(skep service ps --quiet shop_web)" = "$task" ] || fail "an unchanged project has replaced its task"
echo "The client for Windows works with Wine."
