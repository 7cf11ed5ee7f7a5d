# shellcheck shell=bash
# The builds and steps that .ci/run and .ci/nightly share. Sourced from the root of the checkout.
. .ci/runner.sh
tools=$target/tools/bin
PATH=$tools:$PATH

# Each build is made once.
export CARGO_INCREMENTAL=0

# The steps start these programs themselves: cargo would wait for the builds that run in the background.
built=$target/debug
export ETCH_BIN=$target/release/etch SCENARIOS_BIN=$built/examples/scenarios ETCH_PACKAGES=$target/packages

go_flags=(-short -json -vet=off -seeds 2 -kills 60)

# The tests of tests/interop that need the packaged image, the tests that build Kubernetes' API server, and all tests that the
# step `interop` leaves to other steps.
image_tests=(TestImage TestChart TestChartChanges TestCompose)
kubernetes_tests=(TestKubernetesUpdates TestReplicasServeKubernetes TestTracingContinuesFromKubernetes TestExportOfKubernetes)
separate_tests=("${image_tests[@]}" "${kubernetes_tests[@]}" TestScenarios TestEetcd TestOldReleases TestEtcdTarball TestBoot
  TestEndurance TestSyscallSweep TestPacketNetwork TestLeasePromise TestRoundTrips TestDrillSequences)

# Downloads are made here, since a download at a low priority can run into its timeout.
setup() {
  local module
  .ci/setup && cargo fetch --locked || return
  for module in tests/interop tests/interop/old/v3.[56]*; do go -C "$module" mod download || return; done
}

# Installs the tools, and restores the builds of other projects' code from the cache.
prepare() {
  required setup setup
  .ci/cache restore release debug interop
}

# save_after STEP DIRECTORY: caches a directory of `target`, if the step that completes the directory has passed.
save_after() {
  ! has_passed "$1" || .ci/cache save "$2"
}

# Builds the program that the steps test.
need_server() {
  required build-release build_release
  save_after build-release release
}

build_release() {
  cargo build --locked --release --bin etch && has_no_mutants
}

has_no_mutants() {
  [ -x "$ETCH_BIN" ] && ! grep -l ETCH_MUTANT "$ETCH_BIN"
}

need_xtask() {
  required build-xtask cargo build --locked --profile test --workspace --bin xtask
}

# Builds all tests and test tools.
need_workspace() {
  required build cargo build --locked --profile test --workspace --all-targets
}

# Builds the program through which some tests of tests/interop use etch-client.
need_rust_client() {
  required build-scenarios cargo build --locked --profile test --workspace --example scenarios
  save_after build-scenarios debug
}

# Builds what all Go tests need: xtask, which starts them, and etcd's programs.
go_builds() {
  need_xtask
  has_passed go-builds || step go-builds go_only TestOldReleases
  save_after go-builds interop
}

# go_test PATTERN FLAG...: the short form of tests/interop.
go_test() {
  "$built/xtask" interop --etch "$ETCH_BIN" "$1" "${go_flags[@]}" "${@:2}"
}

# go_only 'TEST...' FLAG...: runs these tests, and fails the step if one of them is skipped or does not exist.
go_only() {
  local name
  for name in $1; do must_run "^$name\$"; done
  go_test "^(${1// /|})\$" "${@:2}"
}

# interop TEST...: runs all tests of tests/interop but these and the separate tests.
interop() {
  local skipped=("${separate_tests[@]}" "$@")
  in_memory go_test '' -parallel 8 -skip "^($(IFS='|' && echo "${skipped[*]}"))\$"
}

# Many servers run at once, and a disk that is busy with one makes the others hold elections. So their directories are
# in memory if 8 GiB are free there. Real disks are covered by the Rust tests and by torture.
in_memory() {
  local free
  free=$(df --output=avail /dev/shm | tail -n 1)
  if [ "${free:-0}" -gt $((8 << 20)) ] && ! grep -q ' /dev/shm .*noexec' /proc/mounts; then
    TMPDIR=/dev/shm "$@"
  else
    "$@"
  fi
}

# With more than two clusters at a time, a slow machine gives some too little load for their runs to count.
torture() {
  "$built/etch-torture" --etch "$ETCH_BIN" "$@"
}

image() {
  local images=("$ETCH_PACKAGES"/*-"$(uname -m)"-image{-shell,}.tar)
  [ -e "${images[0]}" ] || images=("${images[1]}")
  ETCH_IMAGE=${images[0]} in_memory go_only "${image_tests[*]}" -parallel 3
}

# Tests the files in ETCH_PACKAGES.
test_packages() {
  step etcd-tarball go_only TestEtcdTarball
  step image image
  save_after image interop
  .ci/cache restore boot
  step boot go_only TestBoot -short=false
  save_after boot boot
}
