# CI: what every change has to pass.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # Debian 12, for its Samba. Rust is pinned, so that a new lint does not fail an unrelated change. The tests
    # mount file systems on loop devices, create network namespaces, and boot systemd.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: .ci/run

  # The shim depends on the layout of C structures, so failovers run on arm64 as well.
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    container:
      image: rust:1.95-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends samba samba-testsuite samba-vfs-modules
      - run: cargo run --bin conformance -- --short
