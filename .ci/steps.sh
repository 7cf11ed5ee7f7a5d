# shellcheck shell=bash
# The steps that .ci/run and .ci/nightly share, and their order. Sourced from the root of the checkout.
. .ci/runner.sh
root=$PWD
tools=$target/tools/bin
PATH=$tools:$PATH

# Each build is made once.
export CARGO_INCREMENTAL=0

# The steps start these programs themselves: cargo would wait for the builds that run in the background.
built=$target/debug
official=$target/interop/bin
export ETCH_BIN=$target/release/etch SCENARIOS_BIN=$built/examples/scenarios ETCH_PACKAGES=$target/packages

go_flags=(-short -json -vet=off -count=1 -timeout 60m -seeds 2 -kills 60)

# Downloads are made here, since a download at a low priority can run into its timeout.
setup() {
  local module
  .ci/setup && cargo fetch --locked || return
  for module in tests/interop tests/interop/old/v3.[56]*; do go -C "$module" mod download || return; done
}

# The program that the steps test, and a static copy for the packages. The touch makes cargo link it in any case.
build_release() {
  rm -rf "$target/static" && mkdir "$target/static" && touch crates/etch/src/main.rs &&
    STATIC_DIR=$target/static RUSTC_WRAPPER=$root/.ci/rustc-wrapper cargo build --locked --release --bin etch &&
    has_no_mutants
}

has_no_mutants() {
  [ -x "$ETCH_BIN" ] && ! grep -l ETCH_MUTANT "$ETCH_BIN"
}

# go_test FLAG...: the short form of tests/interop.
go_test() {
  go -C tests/interop test . "${go_flags[@]}" "$@"
}

# The tests of tests/interop that have no step of their own.
interop() {
  in_memory go_test -parallel 6 -skip '^(TestScenarios|TestImage|TestChart|TestChartChanges|TestCompose|TestOldReleases|TestBoot)$'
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

lint_scripts() {
  local shell
  mapfile -t shell < <(find .ci tests xtask -name node_modules -prune -o -name '*.sh' -print)
  # SC2119 objects to calling a function without its optional arguments.
  shellcheck -x -P SCRIPTDIR -e SC2119 .ci/{run,nightly,cache,setup,rustc-wrapper} packaging/debian/p* "${shell[@]}" &&
    ruff check --no-cache .ci packaging tests &&
    mypy --strict --cache-dir=/dev/null .ci/count.py .ci/site_links.py &&
    python3 -B -m unittest discover -s .ci &&
    actionlint &&
    ! gofmt -l tests/interop | grep . &&
    go -C tests/interop vet ./...
}

alerts() {
  command -v promtool >/dev/null || { echo "NOT CHECKED: the alerting rules, for there is no promtool" && return; }
  promtool check rules docs/monitoring/alerts.yaml && promtool test rules tests/monitoring/*.yaml
}

# mdBook only warns of text that a browser would drop, such as an unknown HTML tag.
site() {
  MDBOOK_LOG=warn mdbook build --dest-dir "$target/site" 2>&1 | { ! grep .; }
}

# Known vulnerabilities, licences and sources of all dependencies.
supply_chain() {
  "$built/xtask" crates --no-verify --allow-dirty && cargo deny check licenses sources bans || return
  if timeout 20 git ls-remote --exit-code https://github.com/RustSec/advisory-db HEAD >/dev/null 2>&1; then
    cargo deny check advisories
  else
    echo "NOT CHECKED: known vulnerabilities, because their database cannot be reached"
  fi
}

packages() {
  local flags=(--bin "$target/static/etch" --out "$ETCH_PACKAGES")
  [ ! -x "$tools/busybox" ] || flags+=(--busybox "$tools/busybox")
  rm -rf "$ETCH_PACKAGES" && "$built/xtask" dist "${flags[@]}" &&
    "$built/xtask" release --dir "$ETCH_PACKAGES" && (cd "$ETCH_PACKAGES" && sha256sum --quiet -c SHA256SUMS) &&
    lintian --allow-root --fail-on error,warning "$ETCH_PACKAGES"/etch_*.deb
}

image() {
  local images=("$ETCH_PACKAGES"/*-"$(uname -m)"-image{-shell,}.tar)
  [ -e "${images[0]}" ] || images=("${images[1]}")
  ETCH_IMAGE=${images[0]} go_test -parallel 3 -run '^(TestImage|TestChart|TestChartChanges|TestCompose)$'
}

# `cargo test` opens the data in tests/compat. More data of released commits may be kept beside the checkout.
released_data() {
  local name script=$root/../shared/compat/open.sh
  [ -e "$script" ] || { echo "NOT CHECKED: released data outside the checkout, because there is none" && return; }
  mkdir -p "$target/programs"
  for name in etcd etcdctl; do ln -sf "$ETCH_BIN" "$target/programs/$name"; done
  bash "$script" "$target/programs/etcd" "$target/programs/etcdctl"
}

# With more than two clusters at a time, a slow machine gives some too little load for their runs to count.
torture() {
  local run=("$built/etch-torture" --etch "$ETCH_BIN")
  "${run[@]}" --runs 10 &&
    "${run[@]}" --members 3 --runs 14 --jobs 2 &&
    "${run[@]}" --members 3 --auto-join --archive --runs 4 --jobs 2 &&
    "${run[@]}" --members 3 --proxy --runs 2 --jobs 2 &&
    "${run[@]}" --members 3 --replicas 2 --runs 2 --jobs 1 &&
    "${run[@]}" --members 5 --runs 2 &&
    "${run[@]}" --canary --runs 4 &&
    "${run[@]}" --canary --members 3 --runs 2
}

torture_mixed() {
  "$built/etch-torture" --etch "$ETCH_BIN" --etcd "${ETCD_BIN:-$official/etcd}" \
    --members 3 --mixed 1 --runs 4 --jobs 2
}

go_builds() {
  step go-builds go_test -run '^TestOldReleases$'
}

# These steps only compute and have no timeouts, so they can run at the lowest priority.
lints() {
  step lint "$built/xtask" lint
  step no-features cargo check --locked -p etch-server --no-default-features
  step lint-scripts lint_scripts
  step alerts alerts
  step site site
  step packages packages
  step crashes cargo test --workspace --test small -- --ignored
}

# `cargo test` runs the worlds with an archive.
simulator() {
  step sim "$built/etch-sim" --seeds 300
}

# The Rust tests that need a program of etcd's.
rust_with_etcd() {
  ETCD_BIN=${ETCD_BIN:-$official/etcd} BBOLT_BIN=${BBOLT_BIN:-$official/bbolt} \
    cargo test --workspace --lib --test transport -- --ignored an_etcd_ bbolt_
}

boot() {
  step boot go_test -run '^TestBoot$'
}

console() {
  step console tests/console/run.sh
}

# Installs the tools, and restores the builds of other projects' code from the cache.
prepare() {
  step setup setup
  required setup
  [ ! -x "$tools/etcd-3.4" ] || export ETCD_3_4_BIN=${ETCD_3_4_BIN:-$tools/etcd-3.4}
  [ ! -x "$tools/etcdctl-3.4" ] || export ETCDCTL_3_4_BIN=${ETCDCTL_3_4_BIN:-$tools/etcdctl-3.4}
  .ci/cache restore release debug interop boot
}

# save_after STEP DIRECTORY: caches a directory of `target`, if the step that completes the directory has passed.
save_after() {
  ! has_passed "$1" || .ci/cache save "$2"
}

# The checks of every commit.
check_commit() {
  step build-release build_release
  required build-release
  save_after build-release release

  background 19 go_builds
  step build cargo build --locked --workspace --all-targets
  has_passed build || wait
  required build
  step rust cargo test --workspace --no-fail-fast
  step released-data released_data
  step supply-chain supply_chain
  await go_builds
  save_after go-builds interop
  step rust-with-etcd rust_with_etcd

  background 19 lints
  background 19 simulator
  step torture torture
  step interop interop
  step torture-mixed torture_mixed

  # The scenarios compare what two clients do within timeouts, so nothing of their own priority runs beside them.
  background 10 console
  step scenarios in_memory go_test -run '^TestScenarios$'
  await console
  await simulator
  await lints
  save_after lint debug

  background 0 boot
  step image in_memory image
  await boot
  save_after boot boot
}
