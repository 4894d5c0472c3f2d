# Runs the checks and tests of .ci/run on pull requests and on pushes to main.
# This workflow has only been linted: it has never run.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # .ci/run calls apt-get, so it needs root, which the steps in a container have.
      image: python:3.14-bookworm
      # --privileged lets tests create network namespaces; without it they are skipped. Use it on disposable runners only.
      # --init reaps orphaned processes, which would otherwise look alive to the tests that kill their parents.
      # --shm-size is for tensor-parallel ranks, which exchange tensors through shared memory.
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Prepare the container
        # The checkout belongs to the runner's user, so git would refuse the tests that list its files as root.
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          mkdir -p ~/.cache
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends iproute2
      - name: Cache pip's downloads, the wheel of llama.cpp, Python for ARM and mypy's results
        uses: actions/cache@v5
        with:
          path: |
            ~/.cache/pip
            ~/.cache/dspark/wheels
            ~/.cache/dspark/arm-python
            ~/.cache/dspark/mypy
          key: ci-${{ runner.arch }}-${{ hashFiles('pyproject.toml', 'deploy/setup.sh', '.ci/llama*', 'tests/dspark/native/install_arm_python.sh', '.github/workflows/ci.yml') }}
          restore-keys: ci-${{ runner.arch }}-
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run
