#!/bin/sh
# Writes the bill of materials of the binary (sbom.cdx.json) and the licences of its libraries (THIRD-PARTY.txt).
#
#   parts.sh TARGET DIRECTORY
#
# cargo-cyclonedx and cargo-about know the crates. This script adds the C libraries, those of the dashboard, and the NOTICE files that Apache-2.0 requires.
set -eu
target=$1 parts=$(realpath "$2")
cd "$(dirname "$0")/../.."

# The Debian packages of the C libraries that are linked into the binary, with their licences.
c_libraries() {
    case $target in *-linux-*) ;; *) return 0 ;; esac
    echo 'libc6-dev LGPL-2.1-or-later'
    echo 'libseccomp-dev LGPL-2.1-only'
    echo 'libzstd-dev BSD-3-Clause OR GPL-2.0-only'
}

# Name, version and licence of each npm package that is embedded.
dashboard_libraries() {
    jq --raw-output '.packages | to_entries[] | select(.key != "" and (.value.dev | not))
        | "\(.key | ltrimstr("node_modules/")) \(.value.version) \(.value.license)"' web/package-lock.json
}

version_of() {
    dpkg-query --show --showformat='${Version}' "$1"
}

heading() {
    printf '\n================================================================================\n%s\n\n' "$*"
}

bill_of_materials() {
    scripts/setup.sh run cargo-cyclonedx cyclonedx --format json --spec-version 1.5 --target "$target" --no-build-deps \
        --override-filename release.cdx
    # It writes a file into each crate of the workspace.
    mv cli/main/release.cdx.json "$parts/crates.json"
    git ls-files -z --others --exclude-standard '*/release.cdx.json' | xargs -0 rm -f
    c_libraries | while read -r name licence; do
        version=$(version_of "$name")
        jq --null-input --arg name "$name" --arg version "$version" --arg licence "$licence" '
            "pkg:deb/debian/\($name)@\($version | @uri)" as $purl
            | {type: "library", "bom-ref": $purl, $name, $version, $purl, licenses: [{expression: $licence}]}'
    done > "$parts/libraries.json"
    dashboard_libraries | while read -r name version licence; do
        jq --null-input --arg name "$name" --arg version "$version" --arg licence "$licence" '
            "pkg:npm/\($name | sub("@"; "%40"))@\($version)" as $purl
            | {type: "library", "bom-ref": $purl, $name, $version, $purl, licenses: [{expression: $licence}]}'
    done >> "$parts/libraries.json"
    # The ids of our own crates contain the directory of the checkout, which differs between machines.
    jq --slurpfile libraries "$parts/libraries.json" --arg checkout "file://$(pwd -P)" '
        .components += $libraries | (.. | strings) |= (split($checkout) | join("file:///skep"))' "$parts/crates.json"
}

licences() {
    scripts/setup.sh run cargo-about generate --locked --fail --manifest-path "$PWD/cli/main/Cargo.toml" --target "$target" \
        --config deploy/release/about.toml --format json --output-file "$parts/licences.json"
    echo "The skep binary contains the following libraries."
    c_libraries | while read -r name licence; do
        version=$(version_of "$name")
        heading "$name $version: $licence"
        cat "/usr/share/doc/$name/copyright"
    done
    dashboard_libraries | while read -r name version licence; do
        heading "$name $version: $licence"
        cat "web/node_modules/$name/LICENSE"
    done
    jq --raw-output '.licenses[] | "", "=" * 80, "\([.used_by[].crate | "\(.name) \(.version)"] | join(", ")): \(.id)", "", .text' \
        "$parts/licences.json"
    jq --raw-output '.crates[].package.manifest_path | rtrimstr("/Cargo.toml")' "$parts/licences.json" | while read -r crate; do
        for notice in "$crate"/NOTICE*; do
            [ -f "$notice" ] || continue
            heading "${crate##*/}: ${notice##*/}"
            cat "$notice"
        done
    done
}

bill_of_materials > "$parts/sbom.cdx.json"
licences > "$parts/THIRD-PARTY.txt"
rm "$parts/crates.json" "$parts/libraries.json" "$parts/licences.json"
