# Runs the tests. For a tag, it also builds the wheel, the archive and a container image for x86-64 and Arm, and publishes
# them in the repository that it runs in. It needs no secret, so it works in a fork. See docs/guides/install.md#publish-a-release.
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
  # The oldest Rust that Cargo.toml allows.
  RUST: "1.100"
  # The glibc of RHEL 8, the oldest that the packages support.
  GLIBC: "2.28"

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
      - name: Run the first tier and the short tests, or all tests for a tag
        run: |
          parts=(short)
          if [ "$GITHUB_REF_TYPE" = tag ]; then parts=(); fi
          docker run --rm --init --privileged --shm-size 4g --volume /tmp --volume /var/lib/containers \
            --volume "$PWD:/cohort" --workdir /cohort --volume "$RUNNER_TEMP/micromamba:/usr/local/bin/micromamba:ro" \
            --env CI --env CARGO_INCREMENTAL=0 "rust:$RUST-bookworm" bash -ec '
              git config --global safe.directory /cohort
              rustup component add clippy rustfmt
              bash tests/run
              exec bash tests/run --rest "$@"' -- "${parts[@]}"

  # The README's commands as most people run them: without root, and with Ubuntu's restriction of user namespaces.
  ordinary-user:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Free the disk and restrict user namespaces, as Ubuntu does by default
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=1
          if tests/tools/try-user-namespaces; then
            echo "::error::this runner allows user namespaces, so the job would not test a restricted host"
            exit 1
          fi
      - name: Install Rust
        run: |
          rustup toolchain install "$RUST" --profile minimal --component clippy,rustfmt
          rustup default "$RUST"
      - run: bash examples/gpt/run.sh
      - run: bash tests/run
      - run: bash tests/run --rest short

  packages:
    if: github.ref_type == 'tag'
    strategy:
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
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
      # A program needs the glibc that it was linked to. Rust itself runs on much older ones.
      - name: Build the wheel and the archive against the oldest glibc
        run: |
          rustup toolchain install "$RUST" --profile minimal
          docker run --rm --init --volume "$PWD:/cohort" --workdir /cohort --volume "$(rustc "+$RUST" --print sysroot):/opt/rust:ro" \
            "quay.io/pypa/manylinux_${GLIBC/./_}_$ARCHITECTURE" bash -ec '
              export PATH=/opt/rust/bin:/opt/python/cp312-cp312/bin:$PATH
              git config --global safe.directory /cohort
              frontends/cli/packaging/build'
          frontends/cli/packaging/glibc target/release/cluster "$GLIBC"
      - name: Install the wheel, then train, deploy and predict
        run: frontends/cli/packaging/check wheel target/packages/*.whl
      - name: Build the image from the archive
        run: |
          unpacked=$(mktemp -d)
          tar --extract --file target/packages/*.tar.gz --directory "$unpacked" --strip-components 1
          docker build --tag cohort --file examples/launch/Containerfile "$unpacked/bin"
          # A copy that is passed on needs the licences, which are in share/.
          printf 'FROM cohort\nCOPY share /usr/local/share\n' | docker build --tag "cohort:$ARCHITECTURE" --file - \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$unpacked"
          docker save --output "image-$ARCHITECTURE.tar" "cohort:$ARCHITECTURE"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.architecture }}
          path: |
            target/packages
            image-*.tar
          if-no-files-found: error
          compression-level: 1

  # The only job that may write. It compiles nothing, so no build script of a dependency sees its token.
  publish:
    needs: [tests, ordinary-user, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
      - name: Publish the image and the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        working-directory: target/packages
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          # The name of an image has no capitals.
          image=ghcr.io/${GITHUB_REPOSITORY,,}:$GITHUB_REF_NAME
          for architecture in x86_64 aarch64; do
            docker load --input "$GITHUB_WORKSPACE/image-$architecture.tar"
            docker tag "cohort:$architecture" "$image-$architecture"
            docker push "$image-$architecture"
          done
          docker buildx imagetools create --tag "$image" "$image"-{x86_64,aarch64}

          sha256sum -- *.whl *.tar.gz >SHA256SUMS
          # The release exists if the tag was made on GitHub's page, or if this job runs again.
          if gh release view "$GITHUB_REF_NAME" >/dev/null 2>&1; then
            gh release upload "$GITHUB_REF_NAME" --clobber -- *
          else
            changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
            gh release create "$GITHUB_REF_NAME" --verify-tag --title "$GITHUB_REF_NAME" \
              --notes "The [changelog]($changelog) says what is new and what to do first. The container image is \`$image\`." -- *
          fi
