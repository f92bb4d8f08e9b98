# The searches that are too long for the gate. Each run tries new inputs.
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: fresh seeds
            run: |
              for flags in "" "--members 3" "--members 3 --follow"; do
                cargo run --locked --profile sim -p cored-sim -- $flags --seconds 3600
              done
          - name: fuzzing
            run: crates/http2/fuzz/run 1800
          - name: memory soak
            run: sudo --preserve-env=CI,JAVA_HOME env "PATH=$PATH" "HOME=$HOME" .ci/run memory-soak
    runs-on: ubuntu-26.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/toolchains
      - run: ${{ matrix.run }}
      - uses: actions/upload-artifact@v7
        if: failure() && matrix.name == 'fuzzing'
        with: { name: fuzzing, path: target/fuzz/run.* }
