# Makes a signed draft release of a tag. See "Releasing" in CONTRIBUTING.md.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/script.yml
    with:
      command: .ci/run

  release:
    needs: test
    runs-on: ubuntu-latest
    timeout-minutes: 60
    environment: release # protected in the repository's settings
    permissions:
      contents: write # the release
      id-token: write # cosign's certificate
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          check-latest: true
          cache: false
      - uses: sigstore/cosign-installer@v3
        with:
          cosign-release: v2.6.1
      - uses: anchore/sbom-action/download-syft@v0
      - uses: goreleaser/goreleaser-action@v6
        with:
          version: v2.11.2
          args: release --clean
        env:
          GITHUB_TOKEN: ${{ secrets.GITHUB_TOKEN }}
