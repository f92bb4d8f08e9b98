# Runs the gate with one job per suite (docs/proof.md). A tag runs all suites and all mutants, and publishes the release.
on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  select:
    runs-on: ubuntu-26.04
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v7
        with: { fetch-depth: 0, filter: "blob:none" }
      - run: rustup default 1.100
      - id: list
        shell: bash
        env:
          # An unknown commit, as after a forced push, selects all suites.
          SCOPE: ${{ github.ref_type == 'tag' && '--all' || format('--since {0}', github.event.pull_request.base.sha || github.event.before) }}
        run: |
          suites=$(.ci/run --list $SCOPE | jq -Rnc '[inputs]')
          echo "suites=$suites" >> "$GITHUB_OUTPUT"
  suite:
    needs: select
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.select.outputs.suites) }}
    runs-on: ubuntu-26.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/toolchains
      - id: rust
        run: echo "version=$(rustc -V | cut -d ' ' -f 2)" >> "$GITHUB_OUTPUT"
      - uses: actions/cache@v6
        with:
          path: |
            ~/.cache/cored
            ~/.cache/go-build
            ~/.cargo/registry
          key: ${{ matrix.suite }}-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.*', 'tests/**/go.sum', 'crates/xtask/**') }}
          restore-keys: ${{ matrix.suite }}-${{ steps.rust.outputs.version }}-
      # As root, because tests that use cgroups, loop devices or network namespaces fail otherwise.
      - run: sudo --preserve-env=CI,JAVA_HOME env "PATH=$PATH" "HOME=$HOME" .ci/run ${{ matrix.suite }}
      - run: sudo chown -R "$USER" ~/.cache ~/.cargo .
  # The one check that a branch protection rule can require, since the suites vary.
  gate:
    needs: suite
    if: always()
    runs-on: ubuntu-26.04
    steps:
      - run: test ${{ needs.suite.result }} = success
  make:
    if: startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-26.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/toolchains
      - run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid | sed 's/.*[@#]//')"
      - run: sudo apt-get install -y debian-archive-keyring && release/make target/release-files
      - run: sudo apt-get install -y cpio crun man-db qemu-user-static rpm skopeo && python3 -m pip install pyyaml
      - run: sudo --preserve-env=CI,JAVA_HOME env "PATH=$PATH" "HOME=$HOME" release/check target/release-files
      - uses: actions/upload-artifact@v7
        with: { name: release, path: target/release-files }
  mutants:
    if: startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-26.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/toolchains
      - run: CORED_MUTANTS_RECORD=1 cargo test --locked --workspace --test mutants -- --ignored --nocapture
      - uses: actions/upload-artifact@v7
        if: always()
        with: { name: mutants, path: target/tmp/mutants.md }
  # Attaches the binaries, the packages, the image and the chart. The only job that may write, and it builds nothing.
  publish:
    needs: [gate, make, mutants]
    runs-on: ubuntu-26.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with: { name: release, path: files }
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { inside = $2 == version; next } inside' CHANGELOG.md |
            sed -E "s|\]\(([^):]+)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1)|g" > notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md files/*
