name: toolchains
description: Sets up the toolchains that docs/proof.md lists.
runs:
  using: composite
  steps:
    - shell: bash
      run: rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt && rustup default 1.100
    - uses: actions/setup-go@v7
      with: { go-version: "1.27", cache: false }
    - uses: actions/setup-python@v7
      with: { python-version-file: .python-version }
    - uses: actions/setup-java@v6
      with: { distribution: temurin, java-version: 25 }
    - uses: actions/setup-node@v7
      with: { node-version: 26 }
    - uses: mamba-org/setup-micromamba@v3
      with: { micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none }
    - name: Maven
      shell: bash
      run: |
        curl -fsS https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz |
          tar -xz -C "$RUNNER_TEMP"
        echo "$RUNNER_TEMP/apache-maven-3.10.3/bin" >> "$GITHUB_PATH"
    # With the system's headers and libraries instead of conda-forge's, so that it finds those of installed packages.
    - name: GCC
      shell: bash
      run: |
        micromamba create -y -q -p "$RUNNER_TEMP/gcc" -c conda-forge gxx_impl_linux-64=16
        mkdir "$RUNNER_TEMP/compilers" && cd "$RUNNER_TEMP/compilers"
        for name in cc c++; do
          printf '#!/bin/sh\nexec %s --sysroot=/ "$@"\n' "$RUNNER_TEMP/gcc/bin/x86_64-conda-linux-gnu-$name" > $name
          chmod +x $name
        done
        pwd >> "$GITHUB_PATH"
