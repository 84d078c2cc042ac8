#!/bin/sh
# Gives the fault image an iptables: that of the base, else Debian's package, else the copy that recipe.py has made.
set -eu
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
HOST=/opt/laila-faults/host

fail() {
  echo "$1; set LAILA_BASE_IMAGE to an image with Python 3.11 or newer and iptables" >&2
  exit 1
}

from_base() { command -v iptables || command -v iptables-nft; }

from_apt() {
  command -v apt-get &&
    timeout 60 apt-get update &&
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends iptables &&
    rm -rf /var/lib/apt/lists/*
}

from_host() {
  mkdir -p /usr/local/sbin
  for name in iptables iptables-save iptables-restore ip6tables ip6tables-save ip6tables-restore; do
    cat >"/usr/local/sbin/$name" <<SCRIPT
#!/bin/sh
export XTABLES_LIBDIR=$HOST
exec $HOST/loader --library-path $HOST $HOST/xtables-multi $name "\$@"
SCRIPT
    chmod 755 "/usr/local/sbin/$name"
  done
  iptables --version # fails if there is no copy, or if the engine has another architecture
}

python3 -B -c 'import ctypes, tomllib' || fail "the base image has no suitable Python"
from_base || from_apt || from_host || fail "neither the base image, apt nor this machine provides iptables"
