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
    # The tests expect the Samba of Debian 12. Rust is pinned, so that a new lint does not fail an unrelated
    # change. The container is privileged because the tests mount loop devices, create namespaces and cgroups,
    # and boot systemd. The volume at /tmp keeps the test shares off overlayfs.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --cgroupns host --volume /dev:/dev --volume /tmp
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
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends samba samba-testsuite samba-vfs-modules
      - run: cargo run --bin conformance -- --short

  oldest-rust:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: |
          oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install --profile minimal --no-self-update "$oldest"
          cargo "+$oldest" build --locked --workspace --all-targets

  subjects-and-notices:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/subjects ${{ github.event.pull_request.base.sha || github.event.before }}
      - run: packaging/notices --check
