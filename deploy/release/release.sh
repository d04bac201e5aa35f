#!/bin/sh
# Makes a release in target/dist: for each architecture a static binary in an archive, a Debian package and an RPM, then the
# installation script, the bill of materials and SHA256SUMS. `make release` calls it, after it has installed what is needed.
#
#   PROFILE   profile of Cargo.toml; `dev` is quicker, to try this script
#   ARCHS     architectures, as `uname -m` names them
#   FORMATS   which of archive, deb and rpm
#   RELEASES  address where the files of this release will be; written into install.sh and the binary
#   BINARY    a binary for this machine that is built already
#   CLIENTS   a directory with clients that were built on their own systems: TARGET/skep or TARGET/skep.exe
#   PARTS     `no` leaves out the bill of materials and the licences, whose tools take minutes to compile; only for tests
#   DIST      another directory for the result
set -eu
cd "$(dirname "$0")/../.."

profile=${PROFILE:-release}
archs=${ARCHS:-x86_64 aarch64}
formats=${FORMATS:-archive deb rpm}
cargo=$(command -v "${CARGO:-cargo}")
# rustup may be installed and its directory not on the PATH yet.
PATH=$(dirname "$cargo"):$PATH
out=$(mkdir -p "${CARGO_TARGET_DIR:-target}" && cd "${CARGO_TARGET_DIR:-target}" && pwd)
dist=${DIST:-$out/dist}
work=$dist.work
host=$(uname -m)
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)

# The same input gives the same files: all times are that of the commit.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
# From there, the binary lets a machine of another architecture fetch its own.
export SKEP_RELEASE_ADDRESS="${RELEASES:-}"
umask 022

say() {
    printf '==> %s\n' "$*"
}

fail() {
    printf 'release: %s\n' "$*" >&2
    exit 1
}

# The name of an architecture in Debian.
debian_arch() {
    case $1 in
        x86_64) echo amd64 ;;
        aarch64) echo arm64 ;;
        *) fail "unknown architecture $1: use x86_64 or aarch64" ;;
    esac
}

# Unpacks the C libraries for another architecture below the build directory. Nothing is installed.
fetch_libraries() {
    [ ! -e "$work/libraries-$1" ] || return 0
    say "fetching the C libraries for $1"
    deploy/release/fetch.sh "$(debian_arch "$1")" "$work/libraries-$1" libseccomp-dev libzstd-dev
}

# Builds the binary for an architecture, and prints its path.
build() {
    arch=$1
    target=$arch-unknown-linux-gnu
    set -- build --locked --profile "$profile" --package skep --target "$target"
    directory=$out
    if [ "$profile" = release ]; then
        # Otherwise, messages of the binary would show directories of the machine that built it.
        home=${CARGO_HOME:-$HOME/.cargo}
        set -- "$@" --config "target.$target.rustflags=['--remap-path-prefix=$PWD=skep','--remap-path-prefix=$home=cargo']"
    fi
    if [ "$arch" != "$host" ]; then
        compiler=$arch-linux-gnu-gcc
        command -v "$compiler" >/dev/null || fail "$compiler is missing: install the package gcc-$arch-linux-gnu"
        [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target" >&2
        fetch_libraries "$arch" >&2
        libraries=$work/libraries-$arch
        here=$libraries/usr/lib/$arch-linux-gnu
        # With a directory of its own, it does not keep other builds waiting.
        directory=$out/cross
        upper=$(echo "$target" | tr 'a-z-' 'A-Z_')
        export "CARGO_TARGET_${upper}_LINKER=$compiler" LIBSECCOMP_LIB_PATH="$here"
        export PKG_CONFIG_ALLOW_CROSS=1 PKG_CONFIG_SYSROOT_DIR="$libraries" PKG_CONFIG_LIBDIR="$here/pkgconfig"
    fi
    case $profile in dev) built=debug ;; *) built=$profile ;; esac
    built=$directory/$target/$built/skep
    if [ "$arch" = "$host" ] && [ -n "${BINARY:-}" ]; then
        built=$BINARY
    else
        "$cargo" "$@" --target-dir "$directory" >&2
    fi
    binary=$work/skep-$arch
    prefix=$([ "$arch" = "$host" ] || echo "$arch-linux-gnu-")
    "${prefix}strip" -o "$binary" "$built"
    if readelf --program-headers "$binary" | grep -q INTERP; then fail "the binary for $arch is not static"; fi
    echo "$binary"
}

# Puts all files of an installation below a directory. $1: binary, $2: prefix, $3: the directory.
install_tree() {
    make --silent install BINARY="$1" GENERATOR="$generator" PREFIX="$2" DESTDIR="$3" \
        ZSHDIR="${4:-$2/share/zsh/site-functions}" >&2
    install -d "$3$2/share/doc/skep"
    install -m 644 LICENSE CHANGELOG.md README.md "$3$2/share/doc/skep"
    [ -z "$parts" ] || install -m 644 "$parts/THIRD-PARTY.txt" "$parts/sbom.cdx.json" "$3$2/share/doc/skep"
    find "$3" -exec touch --no-dereference --date "@$SOURCE_DATE_EPOCH" {} +
}

# Packs the directory $name below $root.
compress_archive() {
    tar --create --directory "$root" --sort name --owner 0 --group 0 --numeric-owner --mtime "@$SOURCE_DATE_EPOCH" "$name" |
        gzip -n "$compress" > "$dist/$name.tar.gz"
}

pack_archive() {
    name=skep-$version-linux-$1
    root=$work/archive-$1
    install_tree "$binary" /usr/local "$root"
    mkdir "$root/$name"
    mv "$root/usr/local/"* "$root/etc" "$root/$name"
    compress_archive
}

pack_deb() {
    root=$work/deb-$1
    install_tree "$binary" /usr "$root" /usr/share/zsh/vendor-completions
    gzip -n -9 "$root"/usr/share/man/man1/*.1 "$root/usr/share/doc/skep/CHANGELOG.md"
    [ -z "$parts" ] || mv "$root/usr/share/doc/skep/THIRD-PARTY.txt" "$root/usr/share/doc/skep/copyright"
    install -d "$root/DEBIAN"
    sed -e "s/@VERSION@/$version/" -e "s/@ARCH@/$(debian_arch "$1")/" -e "s/@SIZE@/$(du -sk "$root" | cut -f 1)/" \
        deploy/release/control > "$root/DEBIAN/control"
    echo /etc/skep/skep.toml > "$root/DEBIAN/conffiles"
    for script in postinst prerm postrm; do install -m 755 "deploy/release/$script" "$root/DEBIAN/$script"; done
    dpkg-deb --root-owner-group "$deb_level" --build "$root" "$dist/skep_${version}_$(debian_arch "$1").deb" >/dev/null
}

pack_rpm() {
    root=$work/rpm-$1
    install_tree "$binary" /usr "$root"
    gzip -n -9 "$root"/usr/share/man/man1/*.1
    # The binary is complete: nothing in it is to be stripped, compiled or searched for dependencies.
    rpmbuild -bb --quiet --target "$1-linux" --buildroot "$work/rpm-build-$1" \
        --define "_topdir $work/rpm" --define "_rpmdir $dist" --define "_rpmfilename %{NAME}-%{VERSION}-%{RELEASE}.%{ARCH}.rpm" \
        --define "skep_version $version" --define "skep_root $root" --define "_buildhost release" \
        --define "use_source_date_epoch_as_buildtime 1" --define "clamp_mtime_to_source_date_epoch 1" \
        --define "_binary_payload $rpm_payload" --define "_build_id_links none" deploy/release/skep.spec
}

# $1: the target of Rust, $2: the system and the architecture in the name of the archive, $3: the name of the binary.
pack_client() {
    name=skep-$version-$2
    root=$work/archive-$2
    install -D -m 755 "$CLIENTS/$1/$3" "$root/$name/$3"
    install -m 644 LICENSE CHANGELOG.md README.md "$root/$name"
    if [ "${PARTS:-}" != no ]; then
        deploy/release/parts.sh "$1" "$root/$name"
        cp "$root/$name/sbom.cdx.json" "$dist/$name.cdx.json"
    fi
    compress_archive
}

# Quick compression where the files are only tried.
if [ "$profile" = dev ]; then
    compress=-1 deb_level=-Znone rpm_payload=w1.gzdio
else
    compress=-9 deb_level=-Zxz rpm_payload=w6.xzdio
fi

[ -z "$(git status --porcelain)" ] || say "note: this checkout has changes that are not committed"
rm -rf "$dist" && mkdir -p "$dist" "$work"
# Manual pages and completions are made by a binary that runs here.
say "building for $host"
generator=$(build "$host")
test -x "$generator"
for arch in $archs; do
    binary=$generator
    if [ "$arch" != "$host" ]; then
        say "building for $arch"
        # In a process of its own: it sets variables for the compiler.
        binary=$(build "$arch")
    fi
    say "packing for $arch"
    rm -rf "$work"/parts-* "$work"/archive-* "$work"/deb-* "$work"/rpm*
    parts=
    if [ "${PARTS:-}" != no ]; then
        parts=$work/parts-$arch
        mkdir "$parts"
        deploy/release/parts.sh "$arch-unknown-linux-gnu" "$parts"
        cp "$parts/sbom.cdx.json" "$dist/skep-$version-linux-$arch.cdx.json"
    fi
    for format in $formats; do "pack_$format" "$arch"; done
done
if [ -n "${CLIENTS:-}" ]; then
    say "packing the clients"
    pack_client aarch64-apple-darwin macos-aarch64 skep
    pack_client x86_64-pc-windows-msvc windows-x86_64 skep.exe
fi
sed "s|^releases=.*|releases=\${SKEP_RELEASES:-${RELEASES:-}}|" deploy/release/install.sh > "$dist/install.sh"
chmod 755 "$dist/install.sh"
( cd "$dist" && sha256sum -- * > SHA256SUMS )
rm -rf "$work"/archive-* "$work"/deb-* "$work"/rpm*
say "made $dist:"
( cd "$dist" && ls -sh1 )
