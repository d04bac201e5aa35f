# Tests the clients for macOS and Windows on these systems. For a release, it also builds them.
name: Clients

on:
  workflow_call:
    inputs:
      releases:
        description: The address of the release that the clients belong to. Without it, they are only tested.
        type: string
        default: ""

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  INSTA_UPDATE: "no"

jobs:
  client:
    name: ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {system: macos-15, target: aarch64-apple-darwin}
          - {system: windows-2025, target: x86_64-pc-windows-msvc}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version-file: web/package.json
      - run: rustup toolchain install && npm ci --prefix web
      - run: scripts/client.sh test ${{ matrix.target }}
      - run: cargo run --locked -p skep --target ${{ matrix.target }} -- --version
      - if: inputs.releases
        run: SKEP_COMMIT=${GITHUB_SHA:0:12} cargo build --locked --release -p skep --target ${{ matrix.target }}
        env:
          SKEP_RELEASE_ADDRESS: ${{ inputs.releases }}
      - if: inputs.releases
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          path: |
            target/${{ matrix.target }}/release/skep
            target/${{ matrix.target }}/release/skep.exe
          if-no-files-found: error
