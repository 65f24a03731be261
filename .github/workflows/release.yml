# Builds, tests and publishes a tag. "Making a release" in CONTRIBUTING.md describes the setup.
#
# The four jobs in the environment `release` start together, so that one approval covers them. Each
# job can be rerun after a failure, and no job that has a credential compiles any dependency.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    # Naming the shell turns on pipefail.
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      actions: read
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: |
          if ! grep --quiet --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml; then
            echo "The tag $GITHUB_REF_NAME does not match the version in Cargo.toml. Correct one of them." >&2
            exit 1
          fi
      # That section becomes the release's notes, after everything else has been published.
      - name: Check that the changelog describes this version
        run: |
          if ! grep --quiet --line-regexp --fixed-strings "## ${GITHUB_REF_NAME#v}" CHANGELOG.md; then
            echo "CHANGELOG.md has no section '## ${GITHUB_REF_NAME#v}'. Give the section 'Unreleased' that heading." >&2
            exit 1
          fi
      # GitHub creates a missing environment without any protection, and would publish unasked.
      - name: Check that publishing needs an approval
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          has_reviewers='any(.protection_rules[]; .type == "required_reviewers" and (.reviewers | length > 0))'
          if [ "$(gh api "repos/$GITHUB_REPOSITORY/environments/release" --jq "$has_reviewers")" != true ]; then
            echo "Found no required reviewers for the environment 'release'. Add them in the repository's settings." >&2
            exit 1
          fi

  gate:
    needs: check
    uses: ./.github/workflows/ci.yml

  long:
    needs: check
    uses: ./.github/workflows/nightly.yml

  build:
    needs: check
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - name: Build the files
        run: deploy/release files
      - name: Test the files on Linux
        if: runner.os == 'Linux'
        run: sudo tests/acceptance/release/run files packages
      - name: Test the files on macOS
        if: runner.os == 'macOS'
        run: tests/acceptance/release/run files packages
      - uses: actions/upload-artifact@v7
        with:
          name: release-${{ matrix.runner }}
          path: |
            files/quorate*
            !files/quorate_client-*
          if-no-files-found: error
          overwrite: true
      # Every platform builds and tests the same Python packages, and one copy is published.
      - if: matrix.runner == 'ubuntu-24.04'
        uses: actions/upload-artifact@v7
        with:
          name: release-python
          path: files/quorate_client-*
          if-no-files-found: error
          overwrite: true

  crates:
    needs: [gate, long, build]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write
      contents: read
      id-token: write
    env:
      # Trusted publishing cannot create a crate, so a first release needs an API token.
      HAS_API_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN != '' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      # The default members are the published crates, and `.ci/long crates` has verified them.
      # Packaging is reproducible, so these files are the ones that `cargo publish` uploads.
      - run: cargo package --locked --no-verify
      - uses: actions/attest@v4
        with:
          subject-path: target/package/*.crate
      - if: env.HAS_API_TOKEN != 'true'
        id: auth
        uses: rust-lang/crates-io-auth-action@v1
      # Cargo publishes nothing if one of the selected crates already has this version.
      - name: Publish the crates that are still missing
        env:
          CARGO_REGISTRY_TOKEN: ${{ steps.auth.outputs.token || secrets.CARGO_REGISTRY_TOKEN }}
        run: |
          version=${GITHUB_REF_NAME#v}
          missing=()
          for file in target/package/*.crate; do
            crate=$(basename "$file" "-$version.crate")
            cargo info --quiet --registry crates-io "$crate@$version" >/dev/null || missing+=(--package "$crate")
          done
          [ ${#missing[@]} = 0 ] || cargo publish --locked --no-verify "${missing[@]}"

  python:
    needs: [gate, long, build]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release-python
          path: dist
      # This action also uploads an attestation for each file.
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true

  hex:
    needs: [gate, long, build]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: read
      id-token: write
    defaults:
      run:
        shell: bash
        working-directory: clients/elixir
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # With an OTP before 27, the package would make all its users depend on jiffy.
      - uses: erlef/setup-beam@v1
        with:
          otp-version: "28"
          elixir-version: "1.19"
      # Packaging is reproducible, so this file is the one that `mix hex.publish` uploads.
      - run: mix hex.build
      - uses: actions/attest@v4
        with:
          subject-path: clients/elixir/quorate-*.tar
      - name: Publish the package if it is still missing
        env:
          HEX_API_KEY: ${{ secrets.HEX_API_KEY }}
        run: |
          version=${GITHUB_REF_NAME#v}
          if mix hex.package fetch quorate "$version" --output published && cmp {published,.}/"quorate-$version.tar"; then
            exit
          fi
          mix hex.publish package --yes

  image:
    needs: [gate, long, build]
    environment: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      id-token: write
      packages: write
    env:
      REGISTRY: ghcr.io
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: release-ubuntu-*
          merge-multiple: true
      - uses: docker/login-action@v4
        with:
          registry: ${{ env.REGISTRY }}
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Push the tested images, and combine them under one tag
        id: push
        run: |
          # The name of an image must be in lower case.
          image=$REGISTRY/${GITHUB_REPOSITORY,,}
          version=${GITHUB_REF_NAME#v}
          parts=()
          for architecture in x86_64 aarch64; do
            docker load --input "quorate-$version-linux-$architecture-image.tar"
            docker tag "quorate:$version" "$image:$version-$architecture"
            docker push "$image:$version-$architecture"
            parts+=("$image:$version-$architecture")
          done
          docker buildx imagetools create --tag "$image:$version" --tag "$image:latest" "${parts[@]}"

          digest=$(docker buildx imagetools inspect "$image:$version" --format '{{json .Manifest}}' | jq --raw-output .digest)
          printf '%s\n' "image=$image" "digest=$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest@v4
        with:
          subject-name: ${{ steps.push.outputs.image }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          # Only organisations have storage records.
          create-storage-record: false

  github:
    needs: [crates, python, hex, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: release-*
          merge-multiple: true
          path: files
      - name: Write the checksums of all platforms
        working-directory: files
        run: sha256sum quorate* | tee SHA256SUMS
      - uses: actions/attest@v4
        with:
          subject-checksums: files/SHA256SUMS
      # The release stays a draft until it has all its files.
      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { found = ($2 == version); next } found' CHANGELOG.md |
            sed -E "s|\]\(([^#):][^):]*)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1)|g" >notes.md
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Quorate ${GITHUB_REF_NAME#v}" --notes-file notes.md
          gh release upload "$GITHUB_REF_NAME" --clobber files/*
          gh release edit "$GITHUB_REF_NAME" --draft=false
