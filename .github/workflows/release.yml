# Builds the wheels of dspark-cpu, tries each on its own system, and attaches them to a draft of the tag's release.
# This workflow has only been linted: it has never run.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make wheels
      - name: Build again from nothing, and compare
        run: |
          mv dist first
          ZIG_GLOBAL_CACHE_DIR="$RUNNER_TEMP/zig" make wheels
          diff --recursive first dist
      - uses: actions/upload-artifact@v7
        with:
          name: wheels
          path: dist

  try:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, windows-2025]
        source: [wheel, repository]
    runs-on: ${{ matrix.system }}
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - if: matrix.source == 'wheel'
        uses: actions/download-artifact@v8
        with:
          name: wheels
          path: dist
      - if: matrix.source == 'wheel'
        name: Install the wheel that pip finds fit for this system
        run: |
          python -m pip download --no-index --no-deps --find-links dist --dest fit dspark-cpu
          python -m pip install fit/*.whl
      - if: matrix.source == 'repository'
        name: Install as a tool, as the manual says
        run: |
          python -m pip install uv
          uv tool install ./cpu
          uv tool dir --bin >> "$GITHUB_PATH"
      - name: The kernels give the known bits, or this fails
        run: dspark doctor
      - run: dspark install embedded
      - run: python -P tests/support/first_answer.py dspark embedded
      - name: Install llama.cpp, which ends with a checked computation
        run: dspark install llama --backend cpu
      - if: matrix.source == 'repository'
        name: An upgrade keeps the add-ons
        run: |
          uv tool upgrade --reinstall dspark-cpu
          dspark doctor embedded --engine llama.cpp

  attach:
    needs: try
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: wheels
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/*.whl --draft --verify-tag --repo "$GITHUB_REPOSITORY"
        env:
          GH_TOKEN: ${{ github.token }}
