#!/bin/sh
# Stands in for `node` in the scripts of package.json, and loads the lab's hook even if they replace NODE_OPTIONS.
own=${0%/*}
PATH=${PATH%%"$own":*}${PATH#*"$own":}
hook=${own%/*}/laila-lab-tests.cjs
case $NODE_OPTIONS in
  *"$hook"*) ;;
  *) export NODE_OPTIONS="--require \"$hook\" $NODE_OPTIONS" ;;
esac
exec node "$@"
