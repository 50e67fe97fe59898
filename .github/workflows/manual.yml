# Builds the manual and checks its links. On the main branch, it also publishes the manual on GitHub Pages.
# In the repository's settings, the source of Pages must be "GitHub Actions".
name: Manual

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: manual-${{ github.ref }}

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - run: cargo install --locked mdbook --version 0.5.2
      - run: make book
      # A deployment replaces the whole site, which also serves the apt and rpm repositories.
      - run: .ci/add-repositories target/book
        if: github.ref == 'refs/heads/main'
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/book

  publish:
    if: github.ref == 'refs/heads/main'
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
