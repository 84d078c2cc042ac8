# shellcheck shell=bash disable=SC2034
# Sourced by tools/cluster and its parts.

# shellcheck source=tools/lib/steps.sh
source "$(dirname "${BASH_SOURCE[0]}")/../steps.sh"

NAME=laila-cluster
VERSION=1.34.3
MACHINES=(1 2)
PARTS=$ROOT/tools/lib/cluster
export KUBECONFIG=$ROOT/.build/cluster/kubeconfig

# Prints the directory that has kubectl and helm.
client_programs() { "$ROOT/tools/lib/conda-forge" cluster-clients "kubernetes-client=$VERSION" kubernetes-helm=4; }

# The rest describes the cluster from packages.
STATE=/var/cache/$NAME
# The control plane is also the router. On link N it has $LINKS.N.1, and machine N has $LINKS.N.2; 0 is the host.
LINKS=10.213
API_ADDRESS=$LINKS.0.1
PODS=10.214 # the pods of machine N are in $PODS.N.0/24
SERVICES=10.215

# retry SECONDS COMMAND... : repeats the command until it succeeds. Only a last, failed attempt shows its output.
retry() {
  local deadline=$((SECONDS + $1))
  shift
  while ((SECONDS < deadline)); do
    "$@" >/dev/null 2>&1 && return
    sleep 0.5
  done
  "$@"
}

# daemon NAME COMMAND... : runs the command in the background, with its output in .build/logs/cluster-NAME.log.
daemon() { "${@:2}" >"$LOGS/cluster-$1.log" 2>&1 </dev/null & }
