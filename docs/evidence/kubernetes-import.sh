#!/usr/bin/env bash
# kubernetes 37.0.3 (the official client), kubernetes-validate 1.37.0, jsonschema 4.26.0 with its extra `format-nongpl`; Python 3.11.
# Expected: `import kubernetes` imports the client. Validation of objects is an option of its dynamic part, which few programs use.
# Seen: the client imports kubernetes-validate wherever that is installed, that one imports jsonschema, and jsonschema imports every checker of
#   formats that it finds. One of these, rfc3987-syntax 1.1.0, builds 39 parsers while it is imported: `import kubernetes` takes four times as long.
# Why it matters: other tools bring that extra into an environment (cyclonedx-bom does), and then every command, health check and lock
#   client that imports the client starts seconds later.
# Seen 2026-12-18. Installs from the package index into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
install() { "$dir/env/bin/pip" install --quiet --disable-pip-version-check "$@" 2>"$dir/log" || { cat "$dir/log"; exit 1; }; }
look() {
  "$dir/env/bin/python" - <<'PY'
import gc, sys, time

began = time.process_time()
import kubernetes

seconds = time.process_time() - began
lark = sys.modules.get("lark")
parsers = sum(isinstance(one, lark.Lark) for one in gc.get_objects()) if lark else 0
print(kubernetes.__version__, f"imported in {seconds:.1f} s of processor time, {parsers} parsers built")
PY
}
install kubernetes==37.0.3 kubernetes-validate==1.37.0 jsonschema==4.26.0
look >/dev/null # compiles
echo "without the extra: $(look | tee "$dir/without")"
install 'jsonschema[format-nongpl]==4.26.0' rfc3987-syntax==1.1.0 lark==1.3.1
look >/dev/null
echo "with the extra:    $(look | tee "$dir/with")"
grep -q ' 0 parsers' "$dir/without" && grep -q ' 39 parsers' "$dir/with"
