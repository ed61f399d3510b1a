# docs/contributing/release.md describes the release process and the repository settings that this workflow needs.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # npm rejects a package whose provenance names another repository, and PyPI would have published by then.
      - run: npm pkg set repository.type=git repository.url="git+$GITHUB_SERVER_URL/$GITHUB_REPOSITORY.git"
        working-directory: client/js
      - run: make release TAG="$GITHUB_REF_NAME" REPOSITORY_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: |
            dist/
            build/
          if-no-files-found: error

  registry:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
    env:
      REGISTRY: ${{ vars.REGISTRY }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: release
      - name: Log in to the registry
        run: |
          : "${REGISTRY:?set the repository variable REGISTRY, as described in docs/contributing/release.md}"
          docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - name: Push the image and the chart
        # Registries accept only lower-case names. The source label links the image to this repository.
        run: |
          namespace="$REGISTRY/${GITHUB_REPOSITORY_OWNER,,}"
          make image IMAGE="$namespace/durable-streams:${GITHUB_REF_NAME#v}" PUSH=yes \
            ARGS="--label org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          helm push build/*.tgz "oci://$namespace/charts"

  # A version can be uploaded to PyPI and npm only once, so these jobs run after the steps that can be repeated.
  pypi:
    needs: registry
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - uses: pypa/gh-action-pypi-publish@release/v1

  npm:
    needs: registry
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: npm
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - uses: actions/setup-node@v6
        with:
          node-version: 26
          package-manager-cache: false
      - run: npm publish ./build/npm/*.tgz

  github:
    needs: [pypi, npm]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - name: Create the GitHub release
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* build/*.tgz build/npm/*.tgz \
            --verify-tag --notes-file build/release-notes.md
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
