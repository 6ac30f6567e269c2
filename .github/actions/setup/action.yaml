name: setup
description: Installs what .ci/run expects of a machine, in a container with Debian 12 and rustup
inputs:
  rust:
    description: The toolchain. The default is the oldest that Cargo.toml promises, so a new compiler cannot fail a change
    default: ""
  cache:
    description: The name of the cache, or nothing for a build without a cache
    default: ""
  save:
    description: Whether a run on the branch main saves that cache
    default: "false"
runs:
  using: composite
  steps:
    - shell: bash
      env:
        RUST: ${{ inputs.rust }}
      run: |
        git config --global --add safe.directory "$PWD"
        toolchain=${RUST:-$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)}
        rustup toolchain install "$toolchain" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$toolchain"
    - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
      with:
        go-version-file: tests/cluster/go.mod
        cache: ${{ inputs.cache != '' }}
        cache-dependency-path: tests/**/go.sum
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - if: inputs.cache
      uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      with:
        shared-key: ${{ inputs.cache }}
        save-if: ${{ inputs.save == 'true' && github.ref == 'refs/heads/main' }}
    # The cache keeps the directories that are not Cargo's, but not their files.
    - shell: bash
      run: rm -rf target/{tools,cluster,hosts,registry}
