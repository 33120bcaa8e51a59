# The logic is in .ci/run. This workflow publishes nothing.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-latest
    timeout-minutes: 70
    # The stages need Debian, root and namespaces.
    container:
      image: debian:bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        stage:
          - lint
          - quick
          - lowest
          - newest
          - operations
          - deployment
          - dist
          - hosts
          - posix
          - docs
          - long
          - conformance
          - windows
          - e2e
          - python3.15
    steps:
      - &packages
        run: apt-get update && apt-get install --yes bzip2 ca-certificates git make
      - &checkout
        uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests install earlier releases.
          persist-credentials: false
      - &trust
        run: git config --global --add safe.directory "$PWD"
      - &python
        uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - &node
        uses: actions/setup-node@v6
        with:
          node-version: 26
      - &micromamba
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.stage }}

  release:
    if: startsWith(github.ref, 'refs/tags/')
    needs: stage
    runs-on: ubuntu-latest
    timeout-minutes: 70
    container:
      image: debian:bookworm
      options: --privileged --init
    steps:
      - *packages
      - *checkout
      - *trust
      - *python
      - *node
      - *micromamba
      - run: .ci/run release
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: |
            dist
            !dist/basic
            !dist/full
