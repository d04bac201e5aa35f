#!/bin/sh
# Installs what the targets of the Makefile need on Debian or Ubuntu, if it is missing. Packages need root; everything else is
# unpacked below the build directory.
#
#   setup.sh build              a C compiler, two C libraries, Node.js, the libraries of the dashboard, and Rust; RUSTUP=no leaves Rust to you
#   setup.sh test               packages, nextest, target/test-kernel and target/test-clients
#   setup.sh long               what only `make test-long` needs
#   setup.sh install            what the virtual machines of `make test-install` need, and the servers around them
#   setup.sh programs           the larger clients of `make test-programs`
#   setup.sh bench              load generators, peers, and the applications whose releases are measured
#   setup.sh release            tools for packages, and a compiler for the other architecture
#   setup.sh windows            a linker for Windows, Rust's library for it, and Wine
#   setup.sh macos              Rust's library for macOS
#   setup.sh packages NAME...   these Debian packages
#   setup.sh run TOOL ARG...    runs a tool of crates.io; compiles it into target/tools if it is not on the PATH
# shellcheck source=scripts/common.sh
. "$(dirname "$0")/common.sh"

python_sdk=7.1.0
caddy=2.11.2 rclone=1.73.3 traefik=3.7.1
# The conda project's own client library.
rattler=0.28.0
scripts=$PWD/scripts

setup_build() {
    packages ca-certificates curl gcc libc6-dev libseccomp-dev libzstd-dev make pkg-config
    if [ ! web/node_modules/.package-lock.json -nt web/package-lock.json ]; then
        node_js
        echo "installing the libraries of the dashboard"
        (cd web && npm ci --include=dev --loglevel=error)
    fi
    if ! has "$cargo"; then
        install="curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain none"
        if [ "${RUSTUP:-}" = no ]; then
            fail "Rust is missing. Install it with" "    $install" "the toolchain itself is fetched by the first build."
        fi
        echo "installing rustup (https://rustup.rs) for Rust; \`make RUSTUP=no ...\` leaves that to you"
        eval "$install"
    fi
    wanted=$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
    found=$("$cargo" --version | cut -d ' ' -f 2)
    if [ "$(printf '%s\n' "$wanted" "$found" | sort -V | head -n 1)" != "$wanted" ]; then
        fail "$cargo is version $found and $wanted is needed: install rustup (https://rustup.rs), which fetches it"
    fi
}

setup_test() {
    set -- busybox-static bzip2 curl docker-registry e2fsprogs git iproute2 iptables nftables openssh-client openssl procps strace tcpdump xz-utils
    # Installing Debian's Docker package would remove another installed one.
    has dockerd || set -- "$@" docker.io
    set -- "$@" btrfs-progs xfsprogs
    has pip3 || set -- "$@" python3-pip
    # Ubuntu has Chromium only as a snap; without one, the tests of the dashboard say UNTESTED.
    has chromium || ! grep -q '^ID=debian' /etc/os-release || set -- "$@" chromium
    [ "$arch" != x86_64 ] || has qemu-system-x86_64 || set -- "$@" qemu-system-x86
    packages "$@"
    # Since Debian 13, the client is a package of its own.
    has docker || packages docker-cli
    # Tests compare the output of this version. test.sh puts it first on the PATH.
    docker_cli=28.3.1 sha256=e1a32bc3cddeab74eb6b1e42432f20f36a2ef68dbe53ce95fe579abd17b15a38
    docker --version | grep -q 'version 28\.' || client docker "$docker_cli" from_conda docker-cli "$docker_cli" . "$sha256"
    nextest
    node_js
    [ "$arch" != x86_64 ] || test_kernel

    client python-sdk "$python_sdk" from_pypi "docker==$python_sdk"
    dockerode=5.0.1
    client dockerode "$dockerode" from_npm "dockerode@$dockerode"
    client prometheus debian from_debian prometheus
    client postgresql debian postgresql
    client sqlite debian with_matching 'sqlite3*' sqlite3
    client nginx debian with_libraries nginx
    client redis debian with_libraries redis-server redis-tools
    client restic debian from_debian restic
    client pebble debian from_debian pebble
    client secilc debian from_debian secilc libsepol2
    client apparmor debian from_debian apparmor
    client openssh debian from_debian openssh-server libwrap0
    client firewalls debian as_overlay ufw firewalld dbus-daemon
    buildx=0.13.1+ds1-3 compose=2.26.1-4
    client buildx "$buildx" from_debian_release trixie "docker-buildx=$buildx" "docker-compose=$compose"
    # The reference for the meaning of Compose files.
    current_compose=5.5.1 sha256=3e0d851dd1a79de75ae7b07d4821179dac2724d870a76b207a6832670bec1bc0
    client compose "$current_compose" from_conda docker-compose "$current_compose" . "$sha256"
}

# Fetches Node.js, unless the version that web/package.json requires is installed. Debian and Ubuntu package older ones.
node_js() {
    required=$(sed -n 's/.*"node": ">=\([0-9]*\)".*/\1/p' web/package.json)
    installed=$(node --version 2>/dev/null | sed 's/^v\([0-9]*\).*/\1/')
    if [ "${installed:-0}" -ge "$required" ] && has npm; then return 0; fi
    has pip3 || packages python3-pip
    echo "fetching Node.js $required"
    rm -rf "$node_home"
    mkdir -p "$node_home/bin"
    (cd "$node_home" && conda install nodejs "$required" environment) ||
        fail "could not fetch Node.js $required. Try again, or install it from https://nodejs.org"
    # Only these two: the programs of its dependencies must not hide those of the machine.
    ln -s ../environment/bin/node ../environment/bin/npm "$node_home/bin"
    hash -r
}

# Fetches the test runner, unless it is installed. test.sh adds its directory to the PATH.
nextest() {
    if "$cargo" nextest --version >/dev/null 2>&1; then return 0; fi
    nextest=0.9.132 sha256=a77214b86490ccf69d3f3fe90cdd25fb537d9b55a717b9ba86cc1b7ade0e45a1
    client nextest "$nextest" from_conda cargo-nextest "$nextest" . "$sha256"
    [ -e "$out/test-clients/nextest" ] ||
        fail "no test runs without nextest. Try again, or compile it:" \
            "    cargo install --locked cargo-nextest@$nextest"
}

# The servers are only unpacked: their packages would start them.
setup_long() {
    has java || packages default-jre-headless
    packages libapr1 libaprutil1 python3-packaging python3-pkg-resources
    client tomcat debian from_debian libtomcat10-java
    client apache debian from_debian apache2-bin
    client gunicorn debian from_debian python3-gunicorn
    client rclone "$rclone" from_conda rclone "$rclone" .
    client caddy "$caddy" from_conda caddy "$caddy" bin
    example_images
}

# What tests/examples/images.py makes its images of.
example_images() {
    requirements=$(cat examples/*/requirements.txt)
    # shellcheck disable=SC2086 # one word for each package
    client python-image "$(echo "$requirements" | cksum | cut -d ' ' -f 1)" python_with $requirements
    client mariadb debian-2 with_matching 'mariadb-*' mariadb-server mariadb-backup
    client wordpress debian with_matching 'apache2-bin* media-types* php* tzdata* wordpress*' \
        wordpress wordpress-theme-twentytwentythree
}

setup_install() {
    packages debootstrap
    example_images
    client caddy "$caddy" from_conda caddy "$caddy" bin
    client rclone "$rclone" from_conda rclone "$rclone" .
}

setup_programs() {
    ansible=12.3.0 for_python=4.15.0 for_node=10.28.0 buildx=0.34.1 tofu=1.11.5 provider=4.2.0
    client ansible "$ansible" from_pypi "ansible==$ansible" "docker==$python_sdk" jsondiff pyyaml
    client testcontainers-python "$for_python" from_pypi "testcontainers==$for_python"
    client testcontainers-node "$for_node" from_npm "testcontainers@$for_node"
    client opentofu "$tofu-$provider" opentofu_with_provider "$tofu" "$provider"
    client current-buildx "$buildx" from_conda docker-buildx "$buildx" .
    client traefik "$traefik" from_conda traefik "$traefik" bin
}

# $1: the version of OpenTofu, $2: that of its Docker provider.
opentofu_with_provider() {
    conda unpack opentofu "$1" tofu-package && conda unpack terraform-provider-docker "$2" provider-package &&
        mkdir providers && cp tofu-package/bin/tofu . &&
        find provider-package -type f -name 'terraform-provider-docker_*' -exec cp {} providers \; &&
        rm -rf tofu-package provider-package
}

setup_bench() {
    packages nghttp2-client pigz wrk zstd
    etcd=3.4.16
    client etcd "$etcd" from_conda etcd "$etcd" .
    client docker-28 28 from_debian_release forky 'docker.io=28.*' containerd
    client caddy "$caddy" from_conda caddy "$caddy" bin
    client traefik "$traefik" from_conda traefik "$traefik" bin
    client gunicorn-image debian gunicorn_with_python
    client php-image debian with_matching 'php* nginx_* tzdata*' php-fpm nginx
    node_js
    site=$PWD/tests/releases/vite
    client vite "$(cat "$site"/*.* "$site"/src/* | cksum | cut -d ' ' -f 1)" npm_project "$site"
}

setup_release() {
    case $arch in
        x86_64) packages binutils git jq rpm gcc-aarch64-linux-gnu libc6-dev-arm64-cross ;;
        *) packages binutils git jq rpm gcc-x86-64-linux-gnu libc6-dev-amd64-cross ;;
    esac
}

setup_windows() {
    packages busybox-static gcc-mingw-w64-x86-64-win32 wine wine64
    rust_library x86_64-pc-windows-gnu
}

setup_macos() {
    rust_library aarch64-apple-darwin
}

# Rust's standard library for the target $1. rustup is beside cargo, whose directory may not be on the PATH yet.
rust_library() {
    PATH=$(dirname "$(command -v "$cargo")"):$PATH
    [ -d "$(rustc --print target-libdir --target "$1")" ] || rustup target add "$1"
}

# Runs a tool that Debian has no package of. $1: the name of its crate and program.
run() {
    tool=$1
    shift
    case $tool in
        cargo-about)
            # It compares thousands of files with all known licences. Unoptimised, that takes more than 12 minutes.
            version=0.9.3 options=--features=cli
            for crate in spdx regex-automata unicode-normalization; do
                options="$options --config=profile.dev.package.$crate.opt-level=3"
            done
            ;;
        cargo-cyclonedx) version=0.5.10 options= ;;
        cargo-deny) version=0.22.3 options= ;;
        cargo-mutants) version=27.1.0 options= ;;
        mdbook) version=0.5.4 options='--no-default-features --features=search' ;;
        *) fail "setup.sh knows no tool $tool" ;;
    esac
    root=$out/tools/$tool-$version
    program=$(command -v "$tool") || program=$root/bin/$tool
    if [ ! -x "$program" ]; then
        echo "compiling $tool $version; this takes some minutes, once" >&2
        # Unoptimised, because that compiles faster. Without assertions, as its authors release it.
        # shellcheck disable=SC2086
        CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false \
            "$cargo" install --quiet --locked --debug --root "$root" --target-dir "$root/build" $options "$tool@$version"
        rm -rf "$root/build"
    fi
    CARGO=$cargo "$program" "$@"
}

# Installs those of the given packages that are missing, and says so first.
packages() {
    missing=
    for package; do
        dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing="$missing $package"
    done
    [ -n "$missing" ] || return 0
    has apt-get || fail "this is neither Debian nor Ubuntu: install what these packages hold, then go on:$missing"
    [ "$(id -u)" -eq 0 ] || fail "as root: apt-get install --no-install-recommends$missing"
    echo "installing:$missing"
    apt-get update -qq
    # shellcheck disable=SC2086
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends $missing >/dev/null
}

# Features that the host's kernel lacks are tested with this kernel, in a virtual machine.
test_kernel() {
    if [ -e "$out/test-kernel" ] || ! has apt-get; then return 0; fi
    kernel=$(apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p' | head -n 1)
    if [ -z "$kernel" ]; then
        echo "no kernel package for virtual machines here: their tests will say UNTESTED"
    else
        echo "fetching a kernel for virtual machines: $kernel"
        fill "$out/test-kernel" from_debian "$kernel"
    fi
}

# Fetches a program that tests run unmodified. $1: its directory, $2: its version, then the command that fetches it.
client() {
    place=$out/test-clients/$1 version=$2
    [ ! -e "$place/.$version" ] || return 0
    echo "fetching $1 $version"
    shift 2
    fill "$place" "$@"
    [ ! -e "$place" ] || touch "$place/.$version"
}

# Runs a command in a new directory, which gets the name $1 after a success. A failure does not end the set-up.
fill() {
    directory=$1
    shift
    rm -rf "$directory" "$directory.new"
    mkdir -p "$directory.new"
    if output=$(cd "$directory.new" && "$@" 2>&1); then
        mv "$directory.new" "$directory"
    else
        printf '%s\n' "$output" | tail -n 5
        echo "that failed: the tests that need it will say UNTESTED"
        rm -rf "$directory.new"
    fi
}

# The following functions unpack into the current directory, and install nothing. `fill` calls them in a condition, where the
# shell ignores `set -e`, so they join their commands with &&.

from_pypi() {
    python3 -m pip install --target . "$@"
}

from_npm() {
    npm install --prefix . --ignore-scripts --no-audit "$@"
}

# A copy of the project in the directory $1, with the packages of its lock file.
npm_project() {
    cp -R "$1/." . && npm ci --include=dev
}

# $1: a package of conda-forge and, without "-cli", its program, $2: its version, $3: the directory for the program.
# $4, if given: the SHA-256 of the package for x86-64.
from_conda() {
    pinned=
    [ "$arch" != x86_64 ] || pinned=${4:-}
    conda unpack "$1" "$2" package "$pinned" && mkdir -p "$3" && cp "package/bin/${1%-cli}" "$3" && rm -rf package
}

# Runs conda.py with the library that it needs.
conda() {
    python3 -m pip install --quiet --only-binary :all: --target library "py-rattler==$rattler" &&
        PYTHONPATH=library python3 "$scripts/conda.py" "$@" && rm -rf library
}

from_debian() {
    with_current_lists apt_get download "$@" && unpack . ./*.deb && rm ./*.deb
}

# For packages that only a later release of Debian has. $1: its name.
from_debian_release() {
    release=$1
    shift
    # shellcheck disable=SC2016
    site=$(apt-get indextargets --format '$(SITE)' 'Created-By: Packages' | head -n 1)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $site $release main" > sources.list &&
        mkdir -p lists/partial && next_apt_get update && next_apt_get download "$@" && unpack . ./*.deb && rm -rf lists cache ./*.deb
}

# Packages with all libraries that they need on a machine that has none, in the directory `root`.
with_libraries() {
    download_with_dependencies "$@" && unpack root $debs/lib*.deb $debs/zlib1g*.deb || return 1
    for package; do unpack root "$debs/$package"_*.deb || return 1; done
    remove_unused
}

# The same for PostgreSQL, whose packages have its version in their names.
postgresql() {
    download_with_dependencies postgresql &&
        unpack root $debs/lib*.deb $debs/postgresql-[0-9]*.deb $debs/postgresql-client-[0-9]*.deb $debs/tzdata*.deb $debs/zlib1g*.deb &&
        remove_unused
}

# The same for an interpreter. $1: patterns for the packages that are needed beside the libraries, then the packages.
with_matching() {
    patterns=$1
    shift
    download_with_dependencies "$@" && unpack root $debs/lib*.deb $debs/zlib1g*.deb || return 1
    # shellcheck disable=SC2086
    (cd $debs && unpack ../../root $patterns) && remove_unused
}

# Without compiled modules, each start of a container would compile them.
gunicorn_with_python() {
    with_matching 'python3*' gunicorn && chroot root /usr/bin/python3 -m compileall -q /usr/lib
}

# Packages with what they need and this machine lacks. A node of a lab mounts `usr` and `etc` over its own directories.
as_overlay() {
    mkdir -p $debs/partial usr &&
        with_current_lists apt_get -y -o "Dir::Cache=$PWD/cache" -o Debug::NoLocking=1 \
            install --reinstall --download-only --no-install-recommends "$@" &&
        unpack . $debs/*.deb || return 1
    for directory in bin lib sbin; do
        [ ! -d $directory ] || cp -a $directory usr || return 1
    done
    rm -rf bin lib sbin cache usr/share/doc usr/share/man usr/share/locale
}

# Python with pip and these packages of PyPI, so that `pip install` needs no network for them.
python_with() {
    with_matching 'python3* tzdata*' python3-pip tzdata && rm -f root/usr/lib/python3.*/EXTERNALLY-MANAGED &&
        python3 -m pip install --target root/opt/python "$@" && chroot root /usr/bin/python3 -m compileall -q /usr/lib
}

debs=cache/archives

# Leaves out large libraries that no test needs.
download_with_dependencies() {
    mkdir -p $debs/partial &&
        with_current_lists apt_get -y -o Dir::State::status=/dev/null -o "Dir::Cache=$PWD/cache" -o Debug::NoLocking=1 \
            install --download-only --no-install-recommends "$@" &&
        rm -f $debs/libllvm* $debs/libperl* $debs/libz3*
}

remove_unused() {
    rm -rf cache root/usr/share/doc root/usr/share/man root/usr/share/locale root/usr/include
}

# apt's own user can't write to the build directory.
apt_get() {
    apt-get -qq -o APT::Sandbox::User=root "$@"
}

next_apt_get() {
    apt_get -o "Dir::Etc::sourcelist=$PWD/sources.list" -o Dir::Etc::sourceparts=/dev/null \
        -o "Dir::State::lists=$PWD/lists" -o "Dir::Cache=$PWD/cache" "$@"
}

# Old package lists name files that the server no longer has.
with_current_lists() {
    "$@" || { apt-get update -qq && "$@"; }
}

# $1: a directory, then the files of Debian packages.
unpack() {
    into=$1
    shift
    for file; do dpkg-deb -x "$file" "$into" || return 1; done
}

case ${1:-} in
    build | test | long | install | programs | bench | release | windows | macos) "setup_$1" ;;
    packages | run) "$@" ;;
    *) fail "usage: scripts/setup.sh build | test | long | install | programs | bench | release | windows | macos" \
        "       scripts/setup.sh packages NAME... | run TOOL ARG..." ;;
esac
