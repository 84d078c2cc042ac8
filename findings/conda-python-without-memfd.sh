#!/usr/bin/env bash
# Python 3.13.16 from conda-forge (build hf47f18c_102_cp313) on Debian 12, beside Debian's Python 3.11.2.
# Expected: os.memfd_create (documented since Python 3.8) and os.pidfd_open (3.9) exist wherever kernel and C library have the calls,
#   and so does the option setsid of os.posix_spawn (3.8).
# Seen: conda-forge's Python has neither function and raises NotImplementedError for the option, on a machine where Debian's older Python
#   has all three. The same interpreter reaches memfd_create of the system's C library through ctypes, so it was left out at build time.
# Why it matters: the ssl module loads keys only from paths, and a file in memory is the way to keep a key off the disk. Code that does
#   this passes every test with the system's Python, and raises AttributeError in a conda environment.
# Seen 2026-12-26. Needs micromamba; installs from conda-forge into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
micromamba create --quiet --yes --root-prefix "$dir/root" --prefix "$dir/env" --channel conda-forge \
  python=3.13.16=hf47f18c_102_cp313 >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cat >"$dir/look.py" <<'PY'
import ctypes, os, platform

found = [name for name in ("eventfd", "memfd_create", "pidfd_open") if hasattr(os, name)]
try:
    os.waitpid(os.posix_spawn("/bin/true", ["true"], {}, setsid=True), 0)
    found.append("setsid")
except NotImplementedError:
    pass
by_library = ctypes.CDLL(None).memfd_create(b"probe", 0) >= 0
print(f"{platform.python_version()}: os has {' '.join(found)}; memfd_create of the C library works: {by_library}")
PY
echo "system      $(/usr/bin/python3 "$dir/look.py" | tee "$dir/system")"
echo "conda-forge $("$dir/env/bin/python" "$dir/look.py" | tee "$dir/conda")"
grep -q 'os has eventfd memfd_create pidfd_open setsid; .* True' "$dir/system" && grep -q 'os has eventfd; .* True' "$dir/conda"
