#!/bin/sh
# Boots an emulated ARM64 machine with Debian's kernel, and runs guest.sh in it with the binary of a release.
# `make test-arm64` calls it. $1: the release's archive for ARM64. $2: a directory for downloads and the machine's files.
set -eu
archive=$(realpath "$1")
here=$(dirname "$(realpath "$0")")
mkdir -p "$2" && cd "$2"

if [ ! -e debian ]; then
    "$here/../../deploy/release/fetch.sh" arm64 "$PWD/meta" linux-image-cloud-arm64
    kernel=$(dpkg-deb --field meta/*.deb Depends | cut -d ' ' -f 1)
    "$here/../../deploy/release/fetch.sh" arm64 "$PWD/debian" "$kernel" busybox-static
fi
version=$(basename debian/boot/vmlinuz-* | cut -d - -f 2-)

rm -rf root && mkdir -p root/bin root/lib
cp "$(find debian -path '*/bin/busybox')" root/bin
cp -al "$(find debian -path '*/lib/modules')" root/lib
rm -rf root/lib/modules/*/kernel/drivers/net/ethernet root/lib/modules/*/kernel/drivers/infiniband
depmod --basedir root "$version"
tar --extract --file "$archive" --directory root --strip-components 1 --wildcards '*/bin/skep'
cp "$here/guest.sh" root/init
( cd root && find . | cpio --quiet --create --format newc ) > initrd

timeout 1800 qemu-system-aarch64 -machine virt -cpu cortex-a72 -m 2048 -nographic -nic none -no-reboot \
    -kernel "debian/boot/vmlinuz-$version" -initrd initrd -append 'quiet panic=-1' < /dev/null | tee console.log
grep -q '^all passed' console.log
