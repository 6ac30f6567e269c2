# Calls the script that developers run. The tests are written for Debian 12, and need root, namespaces and cgroups.
name: ci
on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  # A change gets the default tier. A tag also gets the slow steps, and a night or a run by hand the nightly ones too.
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: |
          case $GITHUB_EVENT_NAME:$GITHUB_REF_TYPE in
            *:tag) steps=$(.ci/run list) ;;
            schedule:* | workflow_dispatch:*) steps=$(.ci/run list nightly) ;;
            *) steps=workflows ;;
          esac
          echo "steps=$(jq -Rnc '["default", inputs]' <<<"$steps")" >>"$GITHUB_OUTPUT"
  test:
    needs: list
    name: ${{ matrix.step }}
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:bookworm
      options: --privileged --cgroupns=host --init --volume /lib/modules:/lib/modules:ro
    steps:
      - name: Load the module that a pod network with a bridge needs
        run: apt-get update -qq && apt-get install -y -qq kmod && modprobe br_netfilter
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          # The slow steps share one optimised build, which the step `lab` saves.
          cache: ${{ matrix.step != 'workflows' && (matrix.step == 'default' && 'default' || 'slow') || '' }}
          save: ${{ matrix.step == 'default' || matrix.step == 'lab' }}
      - run: .ci/run "$STEP"
        env:
          STEP: ${{ matrix.step }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failure-${{ strategy.job-index }}
          path: |
            target/cluster/failures
            tests/fuzz/artifacts
          if-no-files-found: ignore
  newest-rust:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
        with:
          rust: stable
      - run: .ci/run unit
