//! The scripts that the machine runs before and after the commands of a test.

use skep_guest::Tree;

/// `/init`. `pivot_root` does not work on the initramfs, but container tests need it, so this changes to a bind mount.
const INIT: &str = "#!/bin/sh
mount -o bind / /mnt
cd /mnt
mount -o move . /
exec chroot . /bin/sh /inside
";

/// Prepares the machine for the commands of a test.
const SETUP: &str = "
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
mkdir -p /dev/shm /dev/pts
mount -t tmpfs tmpfs /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs tmpfs /scratch
# Not /tmp: the tests' own binary may lie there.
export TMPDIR=/scratch
stty -F /dev/ttyS1 raw
exec </dev/null >/dev/ttyS1 2>&1
echo 'machine: on'
for module in /modules/*; do insmod $module; done
if [ -e /sys/block/zram0 ] && echo 256M > /sys/block/zram0/disksize && mkswap /dev/zram0 && swapon /dev/zram0; then echo 'machine: has swap'; fi
";

/// Shuts the machine down. The emulator exits on a reboot (`-no-reboot`).
const SHUTDOWN: &str = "
echo 'machine: off'
sync
reboot -f
";

/// Adds scripts that run `lines` in the prepared machine.
pub fn script(tree: &mut Tree, lines: &str) {
    tree.file("/init".as_ref(), INIT.into());
    tree.file("/inside".as_ref(), format!("{SETUP}{lines}{SHUTDOWN}").into_bytes());
}
