# Builds both distributions and installs each wheel. For a tag vX.Y.Z it also runs the tests
# and attaches the files to the release, where `make install WHEELS=...` and
# `pip --find-links` find them. Other runs keep them as artifacts.
name: wheels

on:
  push:
    tags: ["v*"]
  pull_request:
    paths:
      - ".github/workflows/wheels.yml"
      - "node/execution/rust/**"
      - "src/**"
      - hatch_build.py
      - pyproject.toml
      - version.py
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: wheels-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    if: startsWith(github.ref, 'refs/tags/v')
    uses: ./.github/workflows/tests.yml

  native:
    name: chandlery-native, ${{ matrix.machine }}
    runs-on: ${{ matrix.machine }}
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      # [tool.cibuildwheel] in the package's pyproject.toml selects the platforms. Its
      # test-command runs in a clean environment with the new wheel installed.
      - run: python -m pip install cibuildwheel==4.3.5
      - run: python -m cibuildwheel node/execution/rust --output-dir dist
        env:
          # On Intel Macs, cibuildwheel's default is 10.9. Rust needs at least 10.12,
          # so the wheel would fail the check of its platform tag.
          MACOSX_DEPLOYMENT_TARGET: "11.0"
      - uses: actions/upload-artifact@v5
        with:
          name: native-${{ matrix.machine }}
          path: dist/*.whl

  chandlery:
    name: chandlery, any machine
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - if: startsWith(github.ref, 'refs/tags/v')
        run: echo "CHANDLERY_RELEASE=${GITHUB_REF_NAME#v}" >> "$GITHUB_ENV"
      - run: python -m pip install build
      - run: python -m build # This builds the sdist, and then the wheel from the sdist.
      - name: Install the wheel and run it outside the checkout
        working-directory: ${{ runner.temp }}
        run: |
          python -m venv env
          env/bin/pip install "$(ls "$GITHUB_WORKSPACE"/dist/*.whl)[bench,central]"
          env/bin/chandlery network up net
          env/bin/chandlery shop deploy --network net
          env/bin/chandlery network down net
          env/bin/chandlery central up single --dir central
          env/bin/chandlery central down --dir central
      - uses: actions/upload-artifact@v5
        with:
          name: chandlery
          path: dist/*

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: [tests, native, chandlery]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v6
        with:
          path: dist
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          TAG: ${{ github.ref_name }}
        run: |
          gh release view "$TAG" >/dev/null 2>&1 || gh release create "$TAG" --generate-notes
          gh release upload "$TAG" dist/* --clobber
