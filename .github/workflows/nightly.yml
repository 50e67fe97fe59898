# Runs the release check and the search, and the checks that can begin to fail without a change.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.check }}
    runs-on: ubuntu-latest
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        check: [release-check, search]
    container:
      image: rust:1.100-bookworm
      # The tests mount loop devices, create namespaces and cgroups, and boot systemd. The last two volumes keep
      # the test shares and the container engines' data off overlayfs.
      options: >-
        --privileged --init --cgroupns host --volume /dev:/dev --volume /lib/modules:/lib/modules:ro
        --volume /tmp --volume /var/cache/holdfast
    steps:
      - uses: actions/checkout@v5
      - run: rustup component add clippy rustfmt
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # Each search continues the rotation of the night before, even after a failure.
      - uses: actions/cache/restore@v4
        if: matrix.check == 'search'
        with:
          path: target/search/rotation.json
          key: rotation-${{ github.run_id }}
          restore-keys: rotation-
      - run: .ci/run ${{ matrix.check }} MINUTES=300
      - uses: actions/cache/save@v4
        if: always() && matrix.check == 'search'
        with:
          path: target/search/rotation.json
          key: rotation-${{ github.run_id }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ matrix.check }}
          if-no-files-found: ignore
          path: |
            target/release-check/*.log
            target/search
            /tmp/holdfast-chaos-*
            target/planted-bugs/*.log
            tests/fuzz/artifacts
            /var/cache/holdfast/containers/logs

  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
