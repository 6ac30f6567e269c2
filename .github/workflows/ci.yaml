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
  # A change gets the default tier. A tag gets the step `tag`, and a night or a run by hand gets all steps.
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - id: list
        run: |
          case $GITHUB_EVENT_NAME:$GITHUB_REF_TYPE in
            push:tag) steps=tag ;;
            schedule:* | workflow_dispatch:*) steps="default $(.ci/run list nightly)" ;;
            *) steps="default workflows" ;;
          esac
          echo "steps=$(jq -Rnc '[inputs | splits(" ")]' <<<"$steps")" >>"$GITHUB_OUTPUT"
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
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          # The step `upgrade` builds the last release from the history.
          fetch-depth: ${{ matrix.step != 'upgrade' && 1 || 0 }}
      - uses: ./.github/actions/setup
        with:
          # The slow steps share one optimised build, which the step `lab` saves.
          cache: ${{ matrix.step != 'workflows' && ((matrix.step == 'default' || matrix.step == 'tag') && 'default' || 'slow') || '' }}
          save: ${{ matrix.step == 'default' || matrix.step == 'lab' }}
      - run: .ci/run "$STEP"
        env:
          STEP: ${{ matrix.step }}
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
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
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - uses: ./.github/actions/setup
        with:
          rust: stable
      - run: .ci/run unit
