#!/bin/sh
# `go test -exec` starts each package's tests through this. It tells the lab when each has run, and selects one.
case $1 in
  *.test) ;;
  *) exec "$@" ;; # go run
esac
package=$(go list)
case $LAILA_LAB_TEST in
  "") ;;
  "$package "*) set -- "$@" "-test.run=^${LAILA_LAB_TEST#"$package "}\$" ;;
  *) exit 0 ;;
esac

# One package and one test at a time, because the calls of parallel tests cannot be told apart.
turn=$LAILA_LAB_SESSION/turn
until mkdir "$turn" 2>/dev/null; do sleep 0.1; done
{
  "$@" -test.v -test.parallel=1 2>&1
  echo $? >"$turn/code"
} | tee "$turn/output" | go tool test2json -t -p "$package" >>"$LAILA_LAB_SESSION/events"
cat "$turn/output"
code=$(cat "$turn/code")
rm -r "$turn"
exit "$code"
