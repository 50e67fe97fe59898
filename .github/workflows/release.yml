# When a tag is pushed, this workflow builds and checks the packages, signs their repositories, pushes the
# images, and drafts a release. When a maintainer publishes the draft, the repositories go online.
# "Releases" in CONTRIBUTING.md lists the secrets and variables that it uses.
name: Release

on:
  push:
    tags: ["v*"]
  release:
    types: [released]

permissions:
  contents: read

env:
  PREFIX: ${{ vars.IMAGE_PREFIX }}
  REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}

jobs:
  packages:
    if: github.event_name == 'push'
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, platform: linux-64 }
          - { runner: ubuntu-24.04-arm, platform: linux-aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container: rust:1.100-bookworm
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

  release-check:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100-bookworm
      # nightly.yml explains these options.
      options: >-
        --privileged --init --cgroupns host --volume /dev:/dev --volume /lib/modules:/lib/modules:ro
        --volume /tmp --volume /var/cache/holdfast
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory '*'
      - run: rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/download-artifact@v4
        with:
          name: linux-64
          path: target/packages
      - run: .ci/run release-check PACKAGES=target/packages
      - run: cat target/release-check/report.md >>"$GITHUB_STEP_SUMMARY"
        if: always()
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ github.run_attempt }}
          path: |
            target/release-check/*.log
            /tmp/holdfast-chaos-*
            /var/cache/holdfast/containers/logs

  # The whole check needs User Mode Linux, which does not exist for arm64.
  failovers-on-arm64:
    needs: packages
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory '*'
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends samba samba-testsuite samba-vfs-modules iproute2
      - uses: actions/download-artifact@v4
        with:
          name: linux-aarch64
          path: target/packages
      - run: make release-check PACKAGES=target/packages PARTS=smbtorture-pair

  repositories:
    needs: [release-check, failovers-on-arm64]
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: debian:bookworm
    steps:
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends apt-utils createrepo-c gnupg rpm
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v4
      - name: Make and sign the repositories
        shell: bash
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          : "${SIGNING_KEY:?set the secret SIGNING_KEY of the repository}"
          url=https://$GITHUB_REPOSITORY_OWNER.github.io/${GITHUB_REPOSITORY#*/}/packages
          packaging/repositories <(echo "$SIGNING_KEY") "$url" site linux-*
          mkdir signed
          mv site/SHA256SUMS{,.asc} signed
          cp site/holdfast.asc signed
          tar -cf signed/repositories.tar -C site .
      - uses: actions/upload-artifact@v4
        with:
          name: signed
          path: signed

  images:
    # A pushed image is public at once, so this job waits until the signing has succeeded.
    needs: repositories
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, platform: linux-64, architecture: amd64 }
          - { runner: ubuntu-24.04-arm, platform: linux-aarch64, architecture: arm64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.platform }}
          path: built
      - name: Build the images from the programs of the packages
        run: |
          tar -xf built/*.tar.gz -C built --transform 's|.*/||' usr/sbin/holdfast usr/lib/holdfast/libholdfast_tdb.so
          tar -xf built/*.tar.gz -C packaging/licences --transform 's|.*/||' \
            usr/share/doc/holdfast/COPYRIGHT-library.html
          packaging/images built
          docker run --rm holdfast-samba holdfast --version
      - run: echo "${PREFIX:?set the variable IMAGE_PREFIX of the repository to REGISTRY/OWNER}"
      - env:
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: docker login --username "$REGISTRY_USER" --password-stdin "${PREFIX%%/*}" <<<"$PASSWORD"
      - run: |
          for image in holdfast holdfast-samba; do
            name="$PREFIX/$image:${GITHUB_REF_NAME#v}-${{ matrix.architecture }}"
            docker tag "$image" "$name"
            docker push "$name"
          done

  draft:
    needs: images
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v4
      - env:
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
        run: docker login --username "$REGISTRY_USER" --password-stdin "${PREFIX%%/*}" <<<"$PASSWORD"
      - name: Give both architectures one name
        run: |
          for name in "$PREFIX"/{holdfast,holdfast-samba}:"${GITHUB_REF_NAME#v}"; do
            docker buildx imagetools create --tag "$name" "$name-amd64" "$name-arm64"
          done
      - name: Package the chart with the place of its images
        run: |
          sed -i "s|^  prefix: .*|  prefix: $PREFIX|" deploy/kubernetes/values.yaml
          helm package deploy/kubernetes
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum holdfast-*.tgz >chart.sha256
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --notes "See CHANGELOG.md. The images are $PREFIX/holdfast and $PREFIX/holdfast-samba." \
            signed/* linux-*/holdfast* holdfast-*.tgz chart.sha256

  # The workflow of the manual deploys the whole site, including the repositories of the latest release.
  publish:
    if: github.event_name == 'release'
    runs-on: ubuntu-latest
    timeout-minutes: 5
    permissions:
      actions: write
    steps:
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh workflow run manual.yml
