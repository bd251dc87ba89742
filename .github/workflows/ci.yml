# Runs the tests. For a tag, it also builds the wheel, the archive and a container image, and publishes them in the
# repository that it runs in. It needs no secret, so it works in a fork. See docs/guides/install.md#publish-a-release.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

env:
  # The oldest Rust that Cargo.toml allows. With Debian 12, the packages need no newer glibc than 2.36.
  BUILDER: rust:1.95-bookworm

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Free the disk and allow user namespaces
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Download micromamba, with which the tests install their tools
        run: |
          curl --fail --silent --show-error --location --retry 3 --output "$RUNNER_TEMP/micromamba" \
            https://github.com/mamba-org/micromamba-releases/releases/latest/download/micromamba-linux-64
          chmod 755 "$RUNNER_TEMP/micromamba"
      # The tests install Debian's packages, and make mounts and namespaces, so they run as root in a privileged container.
      # The volumes are there because an overlay cannot be written to another overlay.
      - name: Run the tests, and all of them for a tag
        run: |
          tier=()
          if [ "$GITHUB_REF_TYPE" = tag ]; then tier=(--all); fi
          docker run --rm --init --privileged --shm-size 4g --volume /tmp --volume /var/lib/containers \
            --volume "$PWD:/cohort" --workdir /cohort --volume "$RUNNER_TEMP/micromamba:/usr/local/bin/micromamba:ro" \
            --env CI --env CARGO_INCREMENTAL=0 "$BUILDER" bash -ec '
              git config --global safe.directory /cohort
              rustup component add clippy rustfmt
              exec bash tests/run "$@"' -- "${tier[@]}"

  packages:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Compare the tag with the version of the packages
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          if [[ ! $GITHUB_REF_NAME =~ ^v"$version"(-[A-Za-z0-9_.-]+)?$ ]]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version: name it v$version or v$version-NAME"
            exit 1
          fi
      - name: Build the wheel and the archive
        run: |
          docker run --rm --init --volume "$PWD:/cohort" --workdir /cohort "$BUILDER" bash -ec '
            git config --global safe.directory /cohort
            apt-get update -qq
            apt-get install --yes -qq --no-install-recommends python3-venv
            frontends/cli/packaging/build'
      - name: Install the wheel, then train, deploy and predict
        run: frontends/cli/packaging/check wheel target/packages/*.whl
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
          if-no-files-found: error
          compression-level: 0

  # The only job that may write. It compiles nothing, so no build script of a dependency sees its token.
  publish:
    needs: [tests, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      - name: Build the image from the archive
        run: |
          # The name of an image has no capitals.
          image=ghcr.io/${GITHUB_REPOSITORY,,}:$GITHUB_REF_NAME
          echo "IMAGE=$image" >>"$GITHUB_ENV"
          mkdir target/unpacked
          tar --extract --file target/packages/*.tar.gz --directory target/unpacked --strip-components 1
          docker build --tag cohort --file examples/launch/Containerfile target/unpacked/bin
          # A copy that is passed on needs the licences, which are in share/.
          printf 'FROM cohort\nCOPY share /usr/local/share\n' | docker build --tag "$image" --file - \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" target/unpacked
      - name: Publish the image and the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        working-directory: target/packages
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$IMAGE"
          sha256sum -- *.whl *.tar.gz >SHA256SUMS
          # The release exists if the tag was made on GitHub's page, or if this job runs again.
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload "$GITHUB_REF_NAME" --clobber -- *
          else
            changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
            gh release create "$GITHUB_REF_NAME" --verify-tag --title "$GITHUB_REF_NAME" \
              --notes "The [changelog]($changelog) says what is new and what to do first. The container image is \`$IMAGE\`." -- *
          fi
