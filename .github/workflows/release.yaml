# A tag makes a release, after `.ci/run tag` has passed. A version with a hyphen, such as 0.1.0-rc.1, becomes a pre-release.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - name: The tag is the version, and the changelog has its date
        run: |
          version=$(awk -F '"' '/^version = / { print $2; exit }' Cargo.toml)
          test "$GITHUB_REF_NAME" = "v$version"
          grep "^## $version ([0-9]" CHANGELOG.md
      - name: Cargo.toml names this repository
        run: grep -Fx "repository = \"$GITHUB_SERVER_URL/$GITHUB_REPOSITORY\"" Cargo.toml
  tests:
    needs: version
    uses: ./.github/workflows/ci.yaml
  # This job runs the build scripts of all dependencies, so it may neither sign nor publish.
  build:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:bookworm
      options: --init
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      # Without a cache, which another job could have written.
      - uses: ./.github/actions/setup
      - run: .ci/run prepare-release
      - run: PATH="$PATH:$PWD/target/tools/bin" docs/deploy/packaging/build-release
        env:
          MAINTAINER: ${{ vars.PACKAGE_MAINTAINER || format('{0} <{0}@users.noreply.github.com>', github.repository_owner) }}
      - id: upload
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: unsigned-${{ github.run_attempt }}
          path: target/packages
          if-no-files-found: error
  # The runner has jq, buildah and helm, so this job needs no image.
  publish:
    needs: [tests, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
      # For the certificate with which cosign signs.
      id-token: write
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
        with:
          # The version that .ci/run tests.
          cosign-release: v3.0.4
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          # Another job could replace an artifact under its name, but not under its ID.
          artifact-ids: ${{ needs.build.outputs.artifact }}
          path: target/packages
      - env:
          TOKEN: ${{ github.token }}
          BUILDER: ${{ github.server_url }}/${{ github.workflow_ref }}
        run: |
          cosign login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          # The runner's version of helm changes, so do not rely on its search for the login.
          export HELM_REGISTRY_CONFIG=$HOME/.docker/config.json
          docs/deploy/packaging/release "ghcr.io/${GITHUB_REPOSITORY,,}"
      - id: upload
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: signed-${{ github.run_attempt }}
          path: target/packages
  announce:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          artifact-ids: ${{ needs.publish.outputs.artifact }}
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --prerelease=${{ contains(github.ref_name, '-') }} --notes-file notes.md prismesh* SHA256SUMS*
