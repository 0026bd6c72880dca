# shellcheck shell=bash
# Runs the steps of test/run and prints their results as one table. Results are files, so steps can run in the background.

# The exit status of a command that lacks a prerequisite. Its last line of output is the reason.
CANNOT_RUN=77

say() { printf '\n== %s\n' "$*"; }

begin_steps() {
  steps=$(mktemp -d)
  : >"$steps/results"
  trap 'rm -rf "$steps"' EXIT
}

log_of() { echo "$steps/$1.log"; }

# record NAME RESULT SECONDS REASON
record() { printf '%s\t%s\t%s\t%s\n' "$@" >>"$steps/results"; }

# not_run NAME REASON
not_run() { record "$1" "NOT RUN" 0 "$2"; }

# elsewhere SUBJECT COMMAND: mentions below the table what belongs to another suite.
elsewhere() { printf '%-28s %s\n' "$@" >>"$steps/elsewhere"; }

has_passed() { grep -q "^$1"$'\tpassed\t' "$steps/results"; }

# step NAME COMMAND…: a failure is recorded, and does not stop the script. `set -e` has no effect inside COMMAND.
step() {
  local name=$1 started=$SECONDS status=0
  shift
  say "$name"
  (set -o pipefail && "$@" 2>&1 | tee "$(log_of "$name")") || status=$?

  case $status in
    0) record "$name" passed $((SECONDS - started)) "" ;;
    "$CANNOT_RUN") record "$name" "NOT RUN" $((SECONDS - started)) "$(tail -n 1 "$(log_of "$name")")" ;;
    *) record "$name" FAILED $((SECONDS - started)) "exit status $status" ;;
  esac
}

# prepare PREREQUISITE COMMAND…: downloads what a later step needs. A stalled download must not stall the gate.
prepare() {
  local name=$1
  shift
  [ "$(type -t "$1")" = function ] || set -- timeout --verbose 1800 "$@"
  if "$@" >"$steps/$name.prepare" 2>&1; then touch "$steps/$name.ready"; fi
}

is_attempted() { [ -e "$steps/$1.prepare" ]; }

# needs PROGRAM COMMAND…: runs the command if the program is installed.
needs() {
  command -v "$1" >/dev/null || { echo "there is no $1"; return "$CANNOT_RUN"; }
  "${@:2}"
}

# with PREREQUISITE COMMAND…: runs the command if `prepare` has succeeded.
with() {
  local name=$1
  shift
  if [ ! -e "$steps/$name.ready" ]; then
    cat "$steps/$name.prepare"
    echo "cannot install $name: $(grep . "$steps/$name.prepare" | tail -n 1)"
    return "$CANNOT_RUN"
  fi
  "$@"
}

# Fails if a step has failed.
summarize_steps() {
  local name result seconds reason row='%-28s %-8s %3d:%02d  %s\n'
  say "summary"
  while IFS=$'\t' read -r name result seconds reason; do
    # shellcheck disable=SC2059 # a constant
    printf "$row" "$name" "$result" $((seconds / 60)) $((seconds % 60)) "$reason"
  done <"$steps/results"
  # shellcheck disable=SC2059 # a constant
  printf "$row" total "" $((SECONDS / 60)) $((SECONDS % 60)) ""
  if [ -e "$steps/elsewhere" ]; then
    say "in other suites"
    cat "$steps/elsewhere"
  fi
  ! grep -q $'\tFAILED\t' "$steps/results"
}

require_all_steps() {
  grep -q $'\tNOT RUN\t' "$steps/results" || return 0
  echo "failed, because some steps could not run" >&2
  return 1
}
