# shellcheck shell=bash
# Sourced by the entry point. Every wait has a timeout, and reports what it was waiting for.

# say goes to stderr, which is the container's log.
say() { printf 'laila-volume-node: %s\n' "$*" >&2; }

die() { say "$*"; exit 1; }

# until_done WHAT COMMAND... : retries the command until it succeeds, for at most VOLUME_WAIT seconds. The caller must
# wrap a command that could hang in `timeout`.
until_done() {
  local what=$1 start=$SECONDS
  shift
  until "$@" >/dev/null 2>&1; do
    ((SECONDS - start < VOLUME_WAIT)) || { say "timed out after $VOLUME_WAIT s waiting for $what"; return 1; }
    sleep 0.1
  done
}
