# Runs the tests that take too long for CI, and the checks that can begin to fail without a change.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    name: ${{ matrix.job }}
    runs-on: ubuntu-latest
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # Each entry is the arguments of `.ci/job`, so a failure can be reproduced with one command.
        job:
          # Both of these jobs also test Debian 12's Samba 4.17. Debian has none of the other versions.
          - long 4.22
          - long 4.25
          - conformance 4.22
          - conformance 4.25
          - slow
          - sanitizer
          - production
          - storage
          - status
          - ordinary-days
          - containers
          - programs
          - programs --ctdb
          - programs --all-active --kernel old
          - upgrade
          - raft-seeds
          - samba-seeds
          - remediation-seeds
          - models
          - fuzz
          - evidence chaos-{separate,ctdb,all-active,fast}
          - evidence 'chaos-cephfs*'
          - evidence 'chaos-glusterfs*'
          - evidence conformance-{separate,ctdb,all-active,fast}
          - evidence 'all-active-*'
          - evidence storm deferred-opens 'opens-*' 'scale-opens-*'
          - evidence bench-{everyday,reclaims,idle,beside-opens,failover,requests,etcd}
          - evidence bench-soak
          - planted-bugs 1/12
          - planted-bugs 2/12
          - planted-bugs 3/12
          - planted-bugs 4/12
          - planted-bugs 5/12
          - planted-bugs 6/12
          - planted-bugs 7/12
          - planted-bugs 8/12
          - planted-bugs 9/12
          - planted-bugs 10/12
          - planted-bugs 11/12
          - planted-bugs 12/12
    container:
      image: rust:1.95-bookworm
      # The tests mount loop devices, create namespaces and cgroups, and boot systemd. The last two volumes keep
      # the test shares and the container engines' data off overlayfs.
      options: >-
        --privileged --init --cgroupns host --volume /dev:/dev --volume /lib/modules:/lib/modules:ro
        --volume /tmp --volume /var/cache/holdfast
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade test builds the last release from the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.job == 'containers'
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/job ${{ matrix.job }}
        shell: bash
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          if-no-files-found: ignore
          path: |
            target/evidence
            target/planted-bugs/*.log
            tests/fuzz/artifacts
            /var/cache/holdfast/containers/logs

  deny:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
