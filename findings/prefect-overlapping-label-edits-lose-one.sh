#!/usr/bin/env bash
# Prefect 3.9.9 (PyPI) on PostgreSQL 18.6 (conda-forge).
# Expected: PATCH /flow_runs/ID/labels merges its labels into those of the run, so two requests with different keys keep both, in any order.
# Seen: in turn they do. When they overlap, both are answered with success, and the run often has only one of the two labels.
# Why it matters: workers and automations label the same run independently, and neither learns that its label is gone.
# Seen 2026-12-31. Needs micromamba. Installs into a temporary folder; the servers listen on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --prefix "$dir/programs" --override-channels -c conda-forge postgresql=18.6
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check --no-compile prefect==3.9.9
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/programs/bin:$PATH
chmod 777 "$dir" # PostgreSQL does not run as root
env/bin/python - <<'PY'
import contextlib, json, os, socket, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
from urllib.request import Request, urlopen

TRIES = 30


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def call(method, path, **body):
    data = json.dumps(body).encode() if body else None
    request = Request(f"http://127.0.0.1:{port}/api/{path}", data, {"Content-Type": "application/json"}, method=method)
    with urlopen(request, timeout=30) as response:
        return json.loads(response.read() or "null")


def loses_one(each):
    run = "flow_runs/" + call("POST", "flow_runs/", flow_id=flow)["id"]
    list(each(lambda key: call("PATCH", f"{run}/labels", **{key: "x"}), ("team", "stage")))
    return not call("GET", run)["labels"].keys() >= {"team", "stage"}


port, database_port = free_port(), free_port()
user = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}
subprocess.run("initdb --no-sync -A trust -U postgres data".split(), check=True, capture_output=True, **user)
control = ["pg_ctl", "-s", "-D", "data", "-l", "data/log", "-o", f"-p {database_port} -k ''"]
settings = {
    "PREFECT_HOME": os.getcwd(),
    "PREFECT_API_DATABASE_CONNECTION_URL": f"postgresql+asyncpg://postgres@127.0.0.1:{database_port}/postgres",
    "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
    "PREFECT_UI_ENABLED": "false",
}
with contextlib.ExitStack() as stack:
    subprocess.run([*control, "start"], check=True, **user)
    stack.callback(subprocess.run, [*control, "stop", "-m", "immediate"], **user)
    argv = [sys.executable, "-m", "prefect", "server", "start", "--port", str(port)]
    server = stack.enter_context(subprocess.Popen(argv, env=os.environ | settings, stdout=subprocess.DEVNULL))
    stack.callback(server.terminate)
    for _ in range(300):
        with contextlib.suppress(OSError):
            call("GET", "health")
            break
        time.sleep(1)
    flow = call("POST", "flows/", name="example")["id"]
    in_turn, overlapped = (sum(loses_one(each) for _ in range(TRIES)) for each in (map, ThreadPoolExecutor(2).map))
print(f"of {TRIES} runs, {in_turn} lost a label in turn, and {overlapped} when the requests overlapped")
sys.exit(in_turn > 0 or overlapped == 0)
PY
