#!/usr/bin/env bash
# A file server and its clients, each a machine with its own network, host name and mounts. Needs root.
#
#   machine.sh server DIRECTORY KIND                 run the server; KIND is nfs, nfs3, smb or ganesha
#   machine.sh client DIRECTORY KIND NUMBER [OPTS]   run a client, which mounts the share at DIRECTORY/mount
#   machine.sh enter DIRECTORY NUMBER COMMAND...     run a command on a client
#   machine.sh cut | heal DIRECTORY NUMBER           unplug a client, or plug it in again
#   machine.sh restart DIRECTORY KIND                restart the server, which forgets its clients and their locks
#
# A machine creates DIRECTORY/NAME.ready when it works, and runs until it is killed. The kernel tells NFS clients apart
# by their network and host name, so each has its own lease and caches. Nothing here touches the network of the host.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin

LEASE=10 # seconds; the shortest that Linux allows
NETWORK=10.78.0 SERVER=10.78.0.1 SERVER_MAC=02:00:00:00:4e:01
action=$1 directory=$2
shift 2

namespaces() { echo "/proc/$(<"$directory/$1.pid")/ns"; }
on_server() { nsenter --net="$(namespaces server)/net" "$@"; }

wait_for() {
  local _
  for _ in {1..240}; do
    "$@" && return
    sleep 0.5 # in a guest, starting a program takes tens of milliseconds
  done
  echo "gave up waiting for: $*" >&2
  return 1
}
listens() { [[ -n $(ss --no-header --listening --tcp "sport = $1") ]]; }

# Starts a program in a process group of its own, which `restart` kills.
daemon() {
  setsid "$@" </dev/null &
  echo "-$!" >>/run/daemons
}

# power_on NAME ARGUMENT... : runs this script again in new namespaces. Its daemons end with it.
power_on() {
  echo $$ >"$directory/$1.pid"
  exec unshare --net --uts --mount --pid --fork --kill-child "$BASH" "$0" boot "$directory" "$@"
}

boot() {
  hostname "$1"
  ip link set lo up
  mount -t tmpfs tmpfs /run
  [[ ! -d /var/lib/nfs ]] || { mount -t tmpfs tmpfs /var/lib/nfs && mkdir /var/lib/nfs/{sm,sm.bak,nfsdcld,ganesha}; }
  if [[ $1 == server ]]; then boot_server "${@:2}"; else boot_client "${@:2}"; fi
  touch "$directory/$1.ready"
  while true; do sleep 86400; done # a shell as the first process reaps orphans
}

start_rpcbind() {
  mkdir -p /run/rpcbind
  rpcbind -f </dev/null &
  wait_for listens 111
}

# NFSv3 has no leases. Instead, each machine runs statd, which tells the others when it has restarted.
start_statd() {
  daemon rpc.statd --foreground --no-notify --port 662
  wait_for listens 662
}

boot_server() {
  ip link add switch address "$SERVER_MAC" type bridge
  ip address add "$SERVER/24" dev switch
  ip link set switch up
  mkdir -p "$directory/share"
  mkfs.ext4 -q -F -E lazy_journal_init "$directory/disk" 256M >/dev/null
  [[ -e /dev/loop-control ]] || modprobe loop
  mount -o loop "$directory/disk" "$directory/share"
  chmod 777 "$directory/share"
  [[ $1 == smb ]] || start_rpcbind
  if [[ $1 == nfs* ]]; then
    mkdir /run/rpc_pipefs
    [[ -d /proc/fs/nfsd ]] || modprobe nfsd
    mount -t nfsd nfsd /proc/fs/nfsd
    mount -t rpc_pipefs rpc_pipefs /run/rpc_pipefs
    touch /var/lib/nfs/{etab,rmtab}
    exportfs -i -o rw,sync,no_subtree_check,no_root_squash,fsid=0 "$NETWORK.0/24:$directory/share"
  fi
  start_server "$1"
  [[ -n ${KEEP_GRACE:-} ]] || end_grace "$1"
}

start_server() {
  case $1 in
    nfs | nfs3)
      [[ $1 == nfs ]] || start_statd
      daemon nfsdcld --foreground --pipefsdir /run/rpc_pipefs
      daemon rpc.mountd --foreground --port 20048
      wait_for listens 20048
      echo "$LEASE" | tee /proc/fs/nfsd/nfsv4{lease,grace}time >/dev/null
      rpc.nfsd 8
      ;;
    ganesha)
      cat >/run/ganesha.conf <<CONF
NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Bind_addr = $SERVER; }
NFSV4 { Lease_Lifetime = $LEASE; Grace_Period = $LEASE; }
EXPORT { Export_Id = 1; Path = "$directory/share"; Pseudo = /; Access_Type = RW; Squash = None; FSAL { Name = VFS; } }
CONF
      daemon ganesha.nfsd -F -f /run/ganesha.conf -L /run/ganesha.log -p /run/ganesha.pid
      wait_for listens 2049
      ;;
    smb)
      # SMB has no lease either: a client's locks end with its connection, which the keepalives limit.
      mkdir -p /run/samba
      {
        printf '%s\n' '[global]' 'map to guest = Bad User' 'smb ports = 445' 'load printers = no' 'durable handles = no'
        echo "socket options = TCP_NODELAY SO_KEEPALIVE TCP_KEEPIDLE=5 TCP_KEEPINTVL=1 TCP_USER_TIMEOUT=${LEASE}000"
        printf '%s = /run/samba\n' 'private dir' {state,cache,lock,pid}' directory' 'ncalrpc dir'
        printf '%s\n' '[share]' "path = $directory/share" 'guest ok = yes' 'read only = no' 'force user = root'
      } >/run/smb.conf
      daemon smbd --foreground --no-process-group --configfile /run/smb.conf --log-basename /run/samba
      wait_for listens 445
      ;;
  esac
}

# A new server has no old holders to wait for, and the grace period of NFSv3 cannot be set for one network alone.
end_grace() {
  [[ $1 == nfs* ]] || return 0
  tee /proc/fs/{nfsd/v4,lockd/nlm}_end_grace <<<Y >/dev/null 2>&1 || true # newer kernels refuse if it has ended
}

restart() {
  [[ $1 != nfs3 ]] || echo "$directory/share" >/proc/fs/nfsd/unlock_filesystem # Linux 6.1 would keep these locks
  [[ $1 != nfs* ]] || rpc.nfsd 0
  local groups
  mapfile -t groups </run/daemons
  rm -f /run/daemons /run/{rpc.statd,sm-notify,ganesha}.pid /run/samba/smbd.pid
  kill -KILL -- "${groups[@]}"
  sleep 1
  start_server "$1"
  [[ $1 != nfs3 ]] || sm-notify -f -m 1
  sleep "$LEASE"
  end_grace "$1"
}

boot_client() {
  local kind=$1 number=$2 options=${3:+,$3}
  wait_for test -e "$directory/server.ready"
  ip link add eth0 type veth peer name "port$number" netns "$(namespaces server)/net"
  on_server ip link set "port$number" master switch up
  ip address add "$NETWORK.$((number + 1))/24" dev eth0
  ip link set eth0 up
  ip neighbour add "$SERVER" lladdr "$SERVER_MAC" dev eth0 # so that a partition is silent, as behind a router
  mkdir -p "$directory/mount"
  case $kind in
    nfs | ganesha)
      mount -t nfs -o "vers=4.2$options" "$SERVER:/" "$directory/mount"
      # NFS-Ganesha 4.3 fails requests for these. The setting is for the whole kernel, so change it only in a guest.
      local delegations=/sys/module/nfsv4/parameters/directory_delegations
      [[ $kind == nfs || ! -e $delegations ]] || ! grep -q 'User Mode Linux' /proc/cpuinfo || echo N >"$delegations"
      ;;
    nfs3)
      start_rpcbind
      start_statd
      mount -t nfs -o "vers=3,proto=tcp$options" "$SERVER:$directory/share" "$directory/mount"
      ;;
    smb) mount -t cifs -o "guest,nosharesock${options:-,nolease}" "//$SERVER/share" "$directory/mount" ;;
  esac
}

case $action in
  server) power_on server "$@" ;;
  client) power_on "client$2" "$@" ;;
  boot) boot "$@" ;;
  enter) exec nsenter --target "$(<"$directory/client$1.pid")" --net --uts --mount --wd="$PWD" "${@:2}" ;;
  cut) on_server ip link set "port$1" nomaster ;;
  heal) on_server ip link set "port$1" master switch ;;
  restart)
    exec nsenter --target "$(<"$directory/server.pid")" --net --uts --mount \
      --pid="$(namespaces server)/pid_for_children" "$BASH" "$0" restart-here "$directory" "$@" \
      >>"$directory/restart.log" 2>&1
    ;;
  restart-here) restart "$@" ;;
  *) echo "unknown action $action" >&2 && exit 2 ;;
esac
