# Runs the tier of CI for each pull request and each commit on main, and the full tier every night.
name: CI
on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  test:
    runs-on: ubuntu-22.04
    timeout-minutes: 240
    env:
      TIER: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '--full' || '' }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the full tier compares the API with the last release's commit
      - run: rustup show active-toolchain || rustup toolchain install
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run "$TIER"
      # These mount file systems and create network namespaces, so they skip themselves for other users than root.
      - run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask test --strict faults::disk:: ${TIER:+--full external::netns}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: target/test-logs
