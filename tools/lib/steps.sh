# shellcheck shell=bash
# Sourced by the other tools. Each step prints one line on the terminal, and everything else goes to a log file.
#
# The terminal shows what is being done and how long it took; the details are in .build/logs/. When a step fails, the
# last lines of its log are shown as well.

if [[ $(uname -s) != Linux ]]; then # the scripts use bash 4, flock and GNU tools; macOS has bash 3.2 and BSD tools
  echo "not possible here: the scripts in tools/ need Linux; docs/reference/platforms.md has the commands for macOS" >&2
  exit 3
fi

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
LOGS="$ROOT/.build/logs"

# Without cached bytecode, every process recompiles laila, which doubles its startup time.
unset PYTHONDONTWRITEBYTECODE

# Progress messages go to stderr; stdout is reserved for results (an image name, pytest's summary).
say() { printf '%s\n' "$*" >&2; }

die() { # die MESSAGE [EXIT CODE]; code 3 means "not available on this machine", which callers may handle
  if [[ ${2:-1} == 3 ]]; then say "not possible here: $1"; else say "error: $1"; fi
  exit "${2:-1}"
}

# Prints the comment at the top of the running script.
show_help() { sed -n '1d; /^#/!q; s/^# \{0,1\}//p' "$0"; }

# step NAME HEADLINE COMMAND... : runs quietly, output in .build/logs/NAME.log.
step() {
  local name=$1 headline=$2 status=0 start=$SECONDS
  shift 2
  mkdir -p "$LOGS"
  printf '  %-52s ' "$headline" >&2
  "$@" >"$LOGS/$name.log" 2>&1 </dev/null || status=$?
  if ((status == 0)); then
    printf 'ok %4ds\n' "$((SECONDS - start))" >&2
    return 0
  fi
  printf 'FAILED after %ds (exit %d), last lines of %s:\n' "$((SECONDS - start))" "$status" "$LOGS/$name.log" >&2
  tail -n 25 "$LOGS/$name.log" | sed 's/^/    | /' >&2
  return "$status"
}

# beside NAME COMMAND... : runs the command in the background.
# joined NAME : waits for that command, prints its output, and returns its exit code.
declare -A BESIDE=()
beside() {
  mkdir -p "$LOGS"
  "${@:2}" >"$LOGS/$1.said" 2>&1 </dev/null &
  BESIDE[$1]=$!
}
joined() {
  local status=0
  wait "${BESIDE[$1]}" || status=$?
  cat "$LOGS/$1.said" >&2
  return "$status"
}

# Prints the package index that pip is configured to use, or nothing for the default one.
package_index() {
  echo "${PIP_INDEX_URL:-$("$ROOT/.venv/bin/python" -m pip config get global.index-url 2>/dev/null || true)}"
}

# dependency_group NAME... : prints the requirements of these groups of pyproject.toml, one per line.
dependency_group() {
  "$ROOT/.venv/bin/python" - "$ROOT/pyproject.toml" "$@" <<'PY'
import sys, tomllib

with open(sys.argv[1], "rb") as file:
    groups = tomllib.load(file)["dependency-groups"]
for name in sys.argv[2:]:
    print(*groups[name], sep="\n")
PY
}

# install_python ENVIRONMENT ARGUMENT... : runs `pip install` in that virtual environment using the uv in .venv, which
# takes 10 s where pip takes 90 (measured). uv does not read pip's configuration, so the index is passed explicitly.
# Falls back to pip if uv is unavailable or fails.
install_python() {
  local python=$1/bin/python pip=("$ROOT/.venv/bin/python" -m pip --disable-pip-version-check) index
  shift
  index=$(package_index)
  if [[ -x $ROOT/.venv/bin/uv ]] || "${pip[@]}" install uv; then
    "$ROOT/.venv/bin/uv" pip install --python "$python" --no-cache ${index:+--default-index "$index"} "$@" && return
  fi
  "${pip[@]}" --python "$python" install "$@"
}

# scratch_directory : creates a temporary directory, in memory if programs can run there and 2 GiB are free.
# Unpacking Debian packages on a disk took more than twice the processor time.
scratch_directory() {
  local parent=${TMPDIR:-/tmp} free
  free=$(findmnt --noheadings --bytes --output AVAIL --options nonoexec /dev/shm 2>/dev/null | tail -n 1) || true
  ((${free:-0} < 2 << 30)) || parent=/dev/shm
  mktemp --directory --tmpdir="$parent"
}

# private_apt DIRECTORY SUITE : sets up an apt for a release of Debian; use it with APT_CONFIG=DIRECTORY/apt.conf.
# It considers no package installed, and has only the proxy and validity settings of this machine.
private_apt() {
  local work=$1 suite=$2 mirror keyring=/usr/share/keyrings/debian-archive-keyring.gpg
  mkdir -p "$work"/apt/{etc/apt/{apt.conf,preferences}.d,var/{lib/apt/lists,cache/apt/archives}/partial}
  # The mirror is taken from this machine's package lists, which a fresh one may lack.
  mirror=$("$ROOT/tools/lib/debian-mirror") || { apt-get -q update || true; mirror=$("$ROOT/tools/lib/debian-mirror"); }
  echo "deb [signed-by=$keyring arch=$(dpkg --print-architecture)] $mirror $suite main" >"$work/apt/etc/apt/sources.list"
  apt-config dump | grep -E '^Acquire::(http|https)::Proxy |^Acquire::Check-' >"$work/apt.conf" || true
  cat >>"$work/apt.conf" <<CONF
Dir "$work/apt";
Dir::State::status "/dev/null";
APT::Sandbox::User "root";
Acquire::Retries "3";
Acquire::Languages "none";
CONF
  APT_CONFIG=$work/apt.conf apt-get -q update --error-on=any
}

is_root() { [[ $(id -u) == 0 ]]; }
is_debian() { [[ -r /etc/os-release ]] && grep -qxE 'ID=debian' /etc/os-release && command -v apt-get >/dev/null; }
