# What takes too long for CI, and what can fail without a change.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  DEBIAN_FRONTEND: noninteractive

jobs:
  samba:
    name: Samba ${{ matrix.version }}
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        # Each job also runs the tests of 4.17. No Debian suite has the other versions.
        version: ["4.22", "4.25"]
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$PWD"
      - run: tests/roots/make ${{ matrix.version }}
      # This also runs the tests of the Samba root, now that it exists.
      - run: .ci/run test-long
      - run: tests/sanitizer
      - run: cargo run --bin conformance -- --samba ${{ matrix.version }} --logs /tmp/conformance
      - run: cargo run --bin conformance -- --samba ${{ matrix.version }} --symbolic --short
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: conformance-${{ matrix.version }}
          path: /tmp/conformance

  production:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
      - run: cargo install --locked cargo-nextest
      - run: make test-production

  containers:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      # The engines need cgroups of their own, and a directory that is not on overlayfs.
      options: --privileged --init --cgroupns host --volume /dev:/dev --volume /var/cache/holdfast
      volumes: ["/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends python3-pip kmod
          modprobe br_netfilter
      - run: make test-containers
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: containers
          path: /var/cache/holdfast/containers/logs

  programs:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
      - run: .ci/run install-programs
      - run: cargo run --release --bin chaos -- --programs
      - run: cargo run --release --bin chaos -- --programs --all-active --kernel old

  seeds:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
      - name: Simulate 3,000 seeds that no earlier run has tried
        run: |
          HOLDFAST_SEEDS=$((GITHUB_RUN_NUMBER * 3000))..$((GITHUB_RUN_NUMBER * 3000 + 3000)) \
            cargo test --release -p holdfast-cluster --lib simulation::no -- --nocapture
      - name: Simulate Samba's path, without and with lease breaks
        if: ${{ !cancelled() }}
        run: |
          for first in $((GITHUB_RUN_NUMBER * 200)) $((1000000 + GITHUB_RUN_NUMBER * 200)); do
            HOLDFAST_SEEDS=$first..$((first + 200)) \
              cargo test --release -p holdfast-smbd --lib no_fault_on_sambas_path
          done
      - name: Check the Raft model with its large bounds
        if: ${{ !cancelled() }}
        run: cargo test --release -p holdfast-raft-model -- --include-ignored --nocapture

  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: cargo install --locked cargo-fuzz
      - run: make fuzz FUZZ_SECONDS=1200
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failing-inputs
          path: tests/fuzz/artifacts

  planted-bugs:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /dev:/dev
    env:
      HOLDFAST_REQUIRE_SAMBA: "1"
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory '*'
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends samba samba-testsuite samba-vfs-modules smbclient ctdb \
            tdb-tools e2fsprogs xfsprogs btrfs-progs iproute2
      - run: tests/production/install
      - run: make planted-bugs

  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
