#!/bin/sh
# Downloads Debian packages for another architecture, and unpacks them. Nothing is installed.
#
#   fetch.sh ARCHITECTURE DIRECTORY PACKAGE...
#
# ARCHITECTURE has Debian's name, such as arm64. DIRECTORY is an absolute path; it exists only after a success.
set -eu
architecture=$1 directory=$2
shift 2

new=$directory.new
rm -rf "$new" "$directory"
mkdir -p "$new/apt/lists/partial" "$new/apt/cache/archives/partial"
cd "$new"
export APT_CONFIG="$new/apt/apt.conf"
cat > "$APT_CONFIG" <<END
APT::Architecture "$architecture";
APT::Architectures { "$architecture"; };
APT::Sandbox::User "root";
Dir::State "$new/apt";
Dir::State::status "/dev/null";
Dir::Cache "$new/apt/cache";
END
if ! { apt-get update -qq && apt-get download -qq "$@"; }; then
    echo "can't download $* for $architecture from the package sources of this machine; use Debian, or a container with it" >&2
    exit 1
fi
for package in ./*.deb; do dpkg-deb -x "$package" .; done
rm -rf apt
mv "$new" "$directory"
