#!/usr/bin/env bash
# podman-compose 1.6.0 (PyPI), beside Docker Compose 2.40.1 (conda-forge).
# Expected: a relative path in an included file is relative to that file, as the Compose specification says of `include`.
# Seen: Docker Compose mounts the secret from the included file's folder. podman-compose mounts a file of that name from the folder of
#   the including file, where there is none.
# Why it matters: a project that keeps a cluster and its secret in a subfolder passes `podman-compose config`, and then cannot start.
# Seen 2027-01-04. Needs micromamba, but no engine: a script takes the place of podman, and records its arguments. Nothing is installed.
set -euo pipefail
dir=$(realpath "$(mktemp -d)")
trap 'rm -rf "$dir"' EXIT
cd "$dir"
{
  python3 -m venv venv
  venv/bin/pip install podman-compose==1.6.0
  micromamba create --quiet --yes --prefix "$dir/docker" --override-channels --channel conda-forge docker-compose=2.40.1
} >log 2>&1 || { cat log; exit 1; }
cat >venv/bin/podman <<'SH'
#!/bin/sh
case $1 in
  --version) echo "podman version 5.4.0" ;;
  ps) echo "[]" ;;
  *) printf '%s\n' "$@" >>"$0.log" ;;
esac
SH
chmod +x venv/bin/podman
mkdir -p shop/cluster
cd shop
echo 'include: [cluster/compose.yaml]' >compose.yaml
echo 'a test value' >cluster/key.txt
cat >cluster/compose.yaml <<'YAML'
services: {node: {image: node, secrets: [key]}}
secrets: {key: {file: ./key.txt}}
YAML
by_docker=$("$(find ../docker -type f -name docker-compose | head -1)" config | grep -o "$dir/.*key.txt")
PATH=$dir/venv/bin:$PATH timeout 60 podman-compose up --detach >../log 2>&1
by_podman=$(grep -o "$dir/.*key.txt" ../venv/bin/podman.log)
echo "Docker Compose: ${by_docker#"$dir/"}"
echo "podman-compose: ${by_podman#"$dir/"}"
[[ $by_docker == "$dir/shop/cluster/key.txt" && $by_podman == "$dir/shop/key.txt" ]]
