# Every case, once a week. `make test-shards` runs the same shards by hand.
# The first of them, test-patches, installs the newest torch, transformers and DeepSpeed.
name: shards

on:
  schedule:
    - cron: "17 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    outputs:
      shards: ${{ steps.list.outputs.shards }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - id: list
        shell: bash
        run: |
          make list-shards | tee listed
          shards=$(grep '^test' listed | jq --raw-input . | jq --slurp --compact-output .)
          echo "shards=$shards" >> "$GITHUB_OUTPUT"

  shard:
    name: ${{ matrix.shard }}
    needs: list
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      max-parallel: 4
      matrix:
        shard: ${{ fromJSON(needs.list.outputs.shards) }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The tests of the promises read the pages of earlier releases.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          # The last one is the default, and the others are for the wheels.
          python-version: |
            3.10
            3.12
            3.13
            3.11
      - run: sudo apt-get update && sudo apt-get install -y openssh-server iproute2 nftables rsync
      - if: matrix.shard == 'test-slurm'
        run: sudo apt-get install -y --no-install-recommends slurmctld slurmd slurm-client munge libpmix-dev
      # A runner's disk may not hold two CUDA builds of torch beside these.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Only root can emulate hosts.
      - run: sudo env "PATH=$PATH" make test-shards "SHARDS=$SHARD"
        env:
          SHARD: ${{ matrix.shard }}
