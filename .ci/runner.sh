# shellcheck shell=bash
# Runs steps with a log for each, in the foreground or in the background, and counts their results. Sourced from the
# root of the checkout, after `log_directory` is set to a path below `target`. If ETCH_CI_STEPS holds names of steps,
# separated by spaces, only those steps run.
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
logs=$target/${log_directory:?}${ETCH_CI_STEPS:+/selected}
rm -rf "$logs" && mkdir -p "$logs"
commit=$(git describe --always --dirty --exclude '*' 2>/dev/null || echo unknown)

is_selected() {
  [[ " ${ETCH_CI_STEPS:-$1} " == *" $1 "* ]]
}

# step NAME COMMAND...: runs a command with a log, and prints its result, its time and its processor time. `set -e` has
# no effect within the command.
step() {
  local name=$1 log=$logs/$1.log start=$SECONDS status=0 cpu
  local TIMEFORMAT='%U %S'
  shift
  is_selected "$name" || return 0
  echo "== $name"
  { time "$@" >"$log" 2>&1; } 2>"$logs/$name.cpu" || status=$?
  printf '\nexit status of the step: %d\n' "$status" >>"$log"
  cpu=$(awk '{ cpu += $1 + $2 } END { printf "%d", cpu }' "$logs/$name.cpu")
  python3 .ci/count.py step "$log"
  echo "== $name: exit $status, $((SECONDS - start)) s ($cpu s CPU)"
}

has_passed() {
  grep -qsx 'exit status of the step: 0' "$logs/$1.log"
}

# required NAME COMMAND...: a step that later steps need. It runs only once, and ends the run if it fails.
required() {
  has_passed "$1" || step "$@"
  ! is_selected "$1" || has_passed "$1" || { wait; summary; exit 1; }
}

# must_run PATTERN...: makes the current step fail unless each regular expression matches a test function that has run.
must_run() {
  printf 'MUST RUN: %s\n' "$@"
}

# background NICENESS FUNCTION: runs the function's steps on the processor time that others leave.
declare -A running
background() {
  (
    renice -n "$1" "$BASHPID" >/dev/null || true
    "$2"
  ) >"$logs/$2.out" 2>&1 &
  running[$2]=$!
}

await() {
  wait "${running[$1]}" || ETCH_CI_STEPS=$1 step "$1" false
  cat "$logs/$1.out"
}

# Prints the counts, and fails if any step has failed.
summary() {
  local name
  for name in ${ETCH_CI_STEPS:-}; do
    [ -e "$logs/$name.log" ] || echo "the step $name has not run" | tee "$logs/$name.log"
  done
  echo "${ETCH_CI_STEPS:+only }${ETCH_CI_STEPS:-all steps} at commit $commit: $SECONDS s, logs in $logs"
  python3 .ci/count.py total "$logs"/*.log
}
