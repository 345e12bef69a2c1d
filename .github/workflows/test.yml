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
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The compatibility tests read earlier releases.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # A runner's disk may not hold the CUDA build of torch in addition to these.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Only root can emulate hosts.
      - run: sudo env "PATH=$PATH" .ci/run
