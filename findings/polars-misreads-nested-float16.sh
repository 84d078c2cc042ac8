#!/usr/bin/env bash
# polars 1.32.0 beside 2.2.0, with pyarrow 21.0.0.
# Expected: `polars.from_arrow` converts Arrow's float16 to the same numbers, or raises. It does so for a plain column, which becomes Float32.
# Seen: inside a list, a fixed-size list or a struct, 1.32.0 takes the bytes for float32, without an error: 1.0 and 2.5 become 8.0146484375 and 0.0.
#   2.2.0, which has a Float16 type, returns the right numbers.
# Why it matters: embeddings are often stored as lists of float16, and the wrong numbers look plausible. Cast them to float32 in Arrow first.
# Seen 2027-01-01. Installs into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  python3 -m venv "$dir/env" &&
    "$dir/env/bin/pip" install --disable-pip-version-check --no-compile pyarrow==21.0.0 &&
    "$dir/env/bin/pip" install --disable-pip-version-check --no-compile --target "$dir/old" polars==1.32.0 &&
    "$dir/env/bin/pip" install --disable-pip-version-check --no-compile --target "$dir/new" polars==2.2.0
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
cat >convert.py <<'PY'
import struct, sys

import polars as pl
import pyarrow as pa

# Padded to 64 bytes, as Arrow recommends, so that reading four bytes for each number stays inside the buffer.
data = pa.py_buffer(struct.pack("<2e60x", 1.0, 2.5))
numbers = pa.Array.from_buffers(pa.float16(), 2, [None, data])
columns = {
    "plain": numbers,
    "list": pa.ListArray.from_arrays([0, 2], numbers),
    "fixed": pa.FixedSizeListArray.from_arrays(numbers, 2),
    "struct": pa.StructArray.from_arrays([numbers], ["x"]),
}
wrong = []
for name, column in columns.items():
    column.validate(full=True)
    seen = pl.from_arrow(column).to_list()
    print(f"polars {pl.__version__} {name:6} {column.to_pylist()} -> {seen}")
    if seen != column.to_pylist():
        wrong.append(name)
sys.exit(wrong != sys.argv[1:])
PY
PYTHONPATH=old env/bin/python convert.py list fixed struct
PYTHONPATH=new env/bin/python convert.py
