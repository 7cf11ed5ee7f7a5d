name: checks
description: Runs .ci/run or .ci/nightly as root, with the cache of .ci/cache. After a failure, keeps the logs.

inputs:
  name:
    description: The name of the job's cache and of its logs.
    required: true
  command:
    description: The script with its arguments.
    required: true

runs:
  using: composite
  steps:
    - shell: bash
      run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
    - uses: actions/setup-go@v5
      with:
        go-version-file: tests/interop/go.mod
        cache: false
    - uses: actions/setup-python@v5
    - uses: actions/setup-node@v4
      with:
        node-version-file: tests/console/package.json
    - uses: actions/setup-java@v4
      with:
        distribution: temurin
        java-version: 25
    - uses: mamba-org/setup-micromamba@v2
    - uses: actions/cache@v4
      with:
        path: ~/.cache/etch-ci
        key: ci-${{ inputs.name }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'tests/interop/**/go.sum', 'tests/boot/*', '.ci/released') }}
        restore-keys: |
          ci-${{ inputs.name }}-
          ci-run-
    - shell: bash
      run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring
    - shell: bash
      run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" ${{ inputs.command }}
    # The upload does not run as root, and etcd's robustness suite creates private directories.
    - if: failure()
      shell: bash
      run: sudo chmod -R a+rX target
    - if: failure()
      uses: actions/upload-artifact@v4
      with:
        name: logs-${{ inputs.name }}
        path: |
          target/ci
          target/nightly
