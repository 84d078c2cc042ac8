#!/usr/bin/env bash
# Docker Compose 2.40.1 and 5.5.1 (conda-forge).
# Expected: the output of `docker compose config` is a canonical file, which means the same to any version that reads it.
# Seen: for a bind mount, both print `"bind": {}`, but for opposite settings. Compose 2 prints it for `create_host_path: false`, and
#   Compose 5 for the short syntax, which creates a missing source. Compose 5 reads the `{}` of Compose 2 as "create it".
# Why it matters: a tool that reads this output cannot tell whether a missing source is an error without knowing the version, and a
#   rendered file that was saved by Compose 2 loses its `create_host_path: false` after an upgrade.
# Seen 2027-01-04. Needs micromamba, but no engine. All runs from a temporary folder; nothing is installed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 2.40.1 5.5.1; do
  micromamba create --quiet --yes --prefix "$dir/$version" --override-channels --channel conda-forge "docker-compose=$version" >log 2>&1 ||
    { cat log; exit 1; }
done
cat >compose.yaml <<'YAML'
name: finding
services:
  app:
    image: app
    volumes:
      - ./created:/created
      - {type: bind, source: ./required, target: /required, bind: {create_host_path: false}}
YAML
python3 - <<'PY'
import json, pathlib, subprocess, sys


def render(version, file):
    program = next(path for path in pathlib.Path(version).rglob("docker-compose") if path.is_file())
    return subprocess.check_output([program, "--file", file, "config", "--format", "json"], text=True)


def options(text):
    return {mount["target"]: mount["bind"] for mount in json.loads(text)["services"]["app"]["volumes"]}


old = render("2.40.1", "compose.yaml")
pathlib.Path("saved.json").write_text(old)
seen = {
    "Compose 2": options(old),
    "Compose 5": options(render("5.5.1", "compose.yaml")),
    "Compose 5, on the output of 2": options(render("5.5.1", "saved.json")),
}
for name, mounts in seen.items():
    print(f"{name:30} {mounts}")
sys.exit(list(seen.values()) != [
    {"/created": {"create_host_path": True}, "/required": {}},
    {"/created": {}, "/required": {"create_host_path": False}},
    {"/created": {}, "/required": {}},
])
PY
