name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  # The script lists its own parts, so that a new part cannot be forgotten here.
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "parts=$(.ci/long --list | jq --raw-input --null-input --compact-output '[inputs]')" >>"$GITHUB_OUTPUT"

  long:
    name: ${{ matrix.part }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # This is the container of ci.yml, with volumes on which Docker and the containerd of the part
    # `kubernetes` can stack their layers, because overlayfs cannot hold an upper layer. Tests of
    # memory limits need the host's cgroups, because the container's own has no controllers to delegate.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns host --volume /dev:/dev --volume /var/lib/docker --volume /tmp
      # In the job's `env`, this variable would also redirect the `docker exec` that runs each step.
      env:
        DOCKER_HOST: unix:///run/nested-docker.sock
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Two parts read the previous release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && rustup component add clippy
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      # Most parts use the gate's builds. A cache for each part would exceed the repository's quota.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: gate
          save-if: false
      # The other parts start servers, which reject an unknown `QUORATE_` variable under systemd.
      - if: matrix.part == 'fuzz'
        run: echo QUORATE_FUZZ_SECONDS=600 >>"$GITHUB_ENV"
      - if: matrix.part == 'fuzz'
        uses: actions/cache@v5
        with:
          path: target/fuzz/corpus
          key: corpus-${{ github.run_id }}
          restore-keys: corpus-
      # The runner's own Docker would see neither this container's files nor its loopback.
      - name: Start Docker
        if: contains(fromJSON('["deploy", "systemd", "release", "upgrade", "kubernetes"]'), matrix.part)
        run: |
          apt-get update -qq && apt-get install -y -qq docker.io
          dockerd --host "$DOCKER_HOST" >/var/log/dockerd.log 2>&1 &
          timeout 60 sh -c 'until docker info; do sleep 1; done' || { cat /var/log/dockerd.log; exit 1; }
      - run: .ci/long ${{ matrix.part }}
      - if: failure() && matrix.part == 'fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: corpus
          path: target/fuzz/corpus
