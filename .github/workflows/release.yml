# Makes the packages of a tag, on machines with both kinds of processors, and puts them where `install.sh` finds the newest ones.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  packages:
    strategy:
      matrix:
        machine: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the API is compared with the last release's commit
      - run: rustup show active-toolchain || rustup toolchain install
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run --full
      # For older C libraries than this system's.
      - run: pip install cargo-zigbuild
      # For Alpine's.
      - run: rustup target add "$(uname -m)-unknown-linux-musl" && sudo apt-get install -y musl-tools
      - run: cargo xtask package
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.machine }}
          path: target/package
  release:
    needs: packages
    runs-on: ubuntu-22.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: machines
      - run: |
          mkdir packages
          cat machines/*/SHA256SUMS > packages/SHA256SUMS
          # One image for both.
          version=${GITHUB_REF_NAME#v} image=raftlet-${GITHUB_REF_NAME#v}-image.tar
          buildah manifest create raftlet
          for one in machines/*/*-image.tar.gz; do
            gunzip "$one"
            buildah manifest add raftlet "docker-archive:${one%.gz}"
            rm "${one%.gz}"
          done
          buildah manifest push --all raftlet "oci-archive:packages/$image:raftlet:$version"
          (cd packages && sed -i '/-image.tar.gz$/d' SHA256SUMS && sha256sum "$image" >> SHA256SUMS)
          mv machines/*/raftlet* packages
          sed "s|@RELEASES@|https://github.com/$GITHUB_REPOSITORY/releases/latest/download|" host/package/install.sh > packages/install.sh
          gh release create "$GITHUB_REF_NAME" --generate-notes packages/*
        env:
          GH_TOKEN: ${{ github.token }}
