# Makes the files of a release from a tag, and attaches them to a draft, which a maintainer publishes.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, platform: linux-64 }
          - { runner: ubuntu-24.04-arm, platform: linux-aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends debhelper rpm
      - name: Compare the tag with the version
        run: test "$GITHUB_REF_NAME" = "v$(dpkg-parsechangelog --show-field Version)"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: micromamba create -y -p /tmp/glibc -c conda-forge sysroot_${{ matrix.platform }}=2.28
      - run: HOLDFAST_SYSROOT="/tmp/glibc/$(uname -m)-conda-linux-gnu/sysroot" make release
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.platform }}
          path: target/packages

  draft:
    needs: packages
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          cat linux-*/SHA256SUMS >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." \
            SHA256SUMS linux-*/holdfast*
