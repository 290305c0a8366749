# Runs the gate for each push and pull request, and every check once a day.
# The tests check this file with actionlint. It has not run on GitHub yet.
name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # Governing a QECS cluster needs nothing but Python.
  qecs:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -c constraints.txt . pytest pytest-timeout pytest-xdist
      - run: python -m pytest --noconftest tests/end_to_end/test_any_system.py

  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: debian:12 # the tests start Debian's servers
      # They also mount file systems, make network namespaces, and run programs in /dev/shm. Podman needs a /var/tmp
      # that is no overlay. With cgroup v2 it can set limits only if the variable `container` tells it where it runs.
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=6g --volume /var/tmp --env container=docker
    steps:
      - name: Install the basic tools
        run: |
          apt-get update
          apt-get install -y --no-install-recommends bzip2 ca-certificates curl git iproute2 make procps
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # some checks run earlier releases
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python
        run: |
          micromamba create -y -q -p /opt/python -c conda-forge --override-channels "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /opt/python/bin/python3.[0-9][0-9] /usr/local/bin
      - name: Run the gate
        if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
      - name: Run every check
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: .ci/run --all # installs the servers, and then does what `make check` does
      - name: Pack what failed tests have left
        if: always() # a test that passes when it is repeated leaves its first failure too
        run: test ! -d ~/.cache/iace-ci/failures || tar -czf failures.tar.gz -C ~/.cache/iace-ci failures
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: failures
          path: failures.tar.gz
          if-no-files-found: ignore
