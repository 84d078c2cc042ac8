#!/usr/bin/env bash
# skops 0.16.0 with scikit-learn 1.7.2.
# Expected: `skops.io.loads(skops.io.dumps(model))` has the parameters of the model, or one of the calls raises.
# Seen: a dict's key False comes back as True, without an error. class_weight={False: 1, True: 9} becomes {True: 9}.
# Why it matters: skops is the recommended way to store a model without pickle, and labels are often booleans. A model
#   that is loaded and fitted again has other class weights. Use the keys 0 and 1.
# Seen 2027-01-04. Installs into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  python3 -m venv "$dir/env" &&
    "$dir/env/bin/pip" install --disable-pip-version-check --no-compile skops==0.16.0 scikit-learn==1.7.2
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
"$dir/env/bin/python" - <<'PY'
import sys

import skops.io
from sklearn.linear_model import LogisticRegression

seen = []
for weights in ({0: 1, 1: 9}, {False: 1, True: 9}):
    seen.append(skops.io.loads(skops.io.dumps(LogisticRegression(class_weight=weights))).class_weight)
    print(f"skops {skops.__version__}: {weights} -> {seen[-1]}")
sys.exit(seen != [{0: 1, 1: 9}, {True: 9}])
PY
