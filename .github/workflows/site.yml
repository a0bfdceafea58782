# Builds the manual's site for each pull request, and publishes that of main on GitHub Pages.
name: site

on:
  pull_request:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: site-${{ github.ref }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v3
        with: {init-shell: none}
      # With a domain of its own, the site is at the root: set the repository's variable SITE_PATH to /.
      - run: SITE_PATH="${SITE_PATH:-/${GITHUB_REPOSITORY#*/}/}" deploy/site/build
        env:
          SITE_PATH: ${{ vars.SITE_PATH }}
      - uses: actions/upload-pages-artifact@v5
        with: {path: target/site}

  publish:
    needs: build
    # A workflow cannot turn Pages on, and would fail in a new repository or a fork.
    if: github.ref == 'refs/heads/main' && github.event.repository.has_pages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v5
