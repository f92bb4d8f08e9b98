# Both scripts document their requirements and steps. They run the same way on any machine.
on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run
  make:
    if: startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get install -y debian-archive-keyring && release/make target/release-files
      - uses: actions/upload-artifact@v4
        with: { name: release, path: target/release-files }
