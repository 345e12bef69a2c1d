name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo apt-get update && sudo apt-get install -y openssh-server iproute2 nftables rsync
      # It creates the environment, with the versions in constraints.txt and both MPIs.
      - run: make test
      - run: make test-rest
      # Only root can emulate hosts, so the two steps above have skipped the README's command.
      - run: sudo TESTS_NEED_HOSTS=1 .venv/bin/python -m pytest -m "not slow" tests/netlab/test_readme_command.py

  cuda:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo apt-get update && sudo apt-get install -y openssh-server iproute2 nftables rsync
      # A runner's disk may not hold two CUDA builds of torch beside these.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: make setup
      - run: sudo TESTS_NEED_HOSTS=1 bash .ci/cuda
