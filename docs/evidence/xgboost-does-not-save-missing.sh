#!/usr/bin/env bash
# XGBoost 3.2.0 (xgboost-cpu) with scikit-learn 1.7.2.
# Expected: after `save_model` and `load_model`, an XGBRegressor predicts what it did before.
# Seen: the parameter `missing` is not saved. The loaded model takes the marker for a number, and predicts other values
#   for rows that have it, without a warning. With `missing=` given to the new model, the predictions are the same.
# Why it matters: a checkpoint that is resumed or served elsewhere gives plausible, wrong answers.
# Seen 2027-01-04. Installs into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  python3 -m venv "$dir/env" &&
    "$dir/env/bin/pip" install --disable-pip-version-check --no-compile xgboost-cpu==3.2.0 scikit-learn==1.7.2
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
env/bin/python - <<'PY'
import sys

import xgboost

MARKER = -1.0
rows, targets = [[1.0], [2.0], [MARKER]] * 20, [0.0, 5.0, 10.0] * 20
model = xgboost.XGBRegressor(missing=MARKER, n_jobs=1).fit(rows, targets)
model.save_model("model.json")
plain, told = xgboost.XGBRegressor(), xgboost.XGBRegressor(missing=MARKER)
plain.load_model("model.json")
told.load_model("model.json")
seen = [round(float(one.predict([[MARKER]])[0])) for one in (model, plain, told)]
print(f"XGBoost {xgboost.__version__}: the original, the loaded model, and that with missing= predict {seen}")
sys.exit(seen != [10, 0, 10])
PY
