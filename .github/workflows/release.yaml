# A tag makes a release, after all tests have passed. All names come from the repository in which this runs.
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
      - uses: actions/checkout@v5
      - name: The tag is the version, and the changelog has its date
        run: |
          version=$(cargo pkgid | sed 's/.*[#@]//')
          test "$GITHUB_REF_NAME" = "v$version"
          grep "^## $version ([0-9]" CHANGELOG.md
  tests:
    needs: version
    uses: ./.github/workflows/ci.yaml
  publish:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:bookworm
      options: --privileged --init
    permissions:
      contents: read
      packages: write
      # For the certificate with which cosign signs.
      id-token: write
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Without a cache, which another job could have written.
      - uses: ./.github/actions/setup
      - run: .ci/run prepare-release
      - env:
          TOKEN: ${{ github.token }}
          SOURCE: ${{ github.server_url }}/${{ github.repository }}
          BUILDER: ${{ github.server_url }}/${{ github.workflow_ref }}
          MAINTAINER: ${{ vars.PACKAGE_MAINTAINER || format('{0} <{0}@users.noreply.github.com>', github.repository_owner) }}
        run: |
          PATH=$PATH:$PWD/target/tools/bin
          cosign login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docs/deploy/packaging/release "ghcr.io/${GITHUB_REPOSITORY,,}"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/packages
  announce:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --prerelease=${{ contains(github.ref_name, '-') }} --notes-file notes.md prismesh* SHA256SUMS*
