# Run every stage of `make test-release` once a week.
name: weekly

on:
  schedule:
    - cron: "17 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      max-parallel: 4
      matrix:
        stage:
          - test
          - extended
          - slow-netlab
          - slow-drop-in
          - slow-others
          - quiet
          - cuda
          - cuda-slow-hosts
          - cuda-slow-others
          - programs-trl
          - programs-others
          - slurm
          - patches
          - wheels
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The compatibility tests read earlier releases.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install -y openssh-server iproute2 nftables rsync vde-wirefilter
      - if: matrix.stage == 'slurm'
        run: sudo apt-get install -y --no-install-recommends slurmctld slurmd slurm-client munge libpmix-dev
      # A runner's disk may not hold two CUDA builds of torch in addition to these.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Only root can emulate hosts.
      - run: sudo env "PATH=$PATH" make test-release "STAGES=$STAGE"
        env:
          STAGE: ${{ matrix.stage }}
