# shellcheck shell=bash disable=SC2154  # sourced by laila-volume-node, which sets the uppercase variables
# A replicated GlusterFS volume: the first three nodes each hold a brick, and all nodes mount it with the FUSE client.
#
# The strict kind disables every cache on both sides of the FUSE client, so a file that one node has written and closed
# is immediately visible to the others. It also disables the eager lock, which blocks other nodes from a written file
# for up to a second (three nodes replacing one file each manage 3 replacements per second with it, and 24 without).
# The default kind keeps GlusterFS's defaults: locks are exclusive, but caches serve stale data. Both kinds need a
# quorum: with fewer than two of the three bricks, reads and writes fail.
NAME=shared
SERVERS=("${NODES[@]:0:3}")
CACHES=(quick-read io-cache write-behind open-behind stat-prefetch read-ahead readdir-ahead flush-behind)

# A command must not use up the whole wait when its daemon is busy or gone.
gluster() { timeout 20 gluster --mode=script "$@"; }

mount_volume() {
  if holds_a_brick; then
    serve_brick || die "cannot start GlusterFS; glusterd log: $(last_words glusterd.log)"
  fi
  mount_client || die "cannot mount GlusterFS; client log: $(last_words client.log)"
  if holds_a_brick; then wait_for_the_others; fi
}

holds_a_brick() { [[ " ${SERVERS[*]} " == *" $VOLUME_NODE "* ]]; }

serve_brick() {
  mkdir -p "$STORAGE"/glusterd "$STORAGE"/brick
  rm -rf /run/gluster # sockets and pid files from a previous run
  glusterd --pid-file /run/glusterd.pid --log-file /var/log/glusterfs/glusterd.log --log-level WARNING || return
  until_done "glusterd to answer" gluster peer status || return
  if serves && ! started 2>/dev/null; then create || return; fi
  until_done "$FIRST to start the volume" started || return
  # The others know the first node only by its IP address. Probe it by name, so they find it if the address changes.
  serves || until_done "$FIRST to be known by its name" gluster peer probe "$FIRST"
}

started() { gluster volume info "$NAME" | grep -qx 'Status: Started'; }

# Every command is retried: servers that have just joined reject commands while they exchange peer information.
create() {
  local server cache bricks=() options=(network.ping-timeout 5 cluster.quorum-type auto)
  for server in "${SERVERS[@]}"; do
    bricks+=("$server:$STORAGE/brick")
    [[ $server == "$VOLUME_NODE" ]] || until_done "$server to join" gluster peer probe "$server" || return
  done
  if [[ $VOLUME_KIND == glusterfs ]]; then
    for cache in "${CACHES[@]}"; do options+=("performance.$cache" off); done
    options+=(cluster.eager-lock off)
  fi
  until_done "all servers to form a cluster" clustered || return
  until_done "the volume to be created" made "${bricks[@]}" || return
  until_done "the volume options to be set" gluster volume set "$NAME" "${options[@]}" || return
  until_done "the volume to start" begun
}

clustered() { [[ $(gluster peer status | grep -cx 'State: Peer in Cluster (Connected)') == $((${#SERVERS[@]} - 1)) ]]; }
# force: a brick in a container's volume is not on a separate disk, which GlusterFS prefers.
made() { gluster volume info "$NAME" || gluster volume create "$NAME" replica "${#SERVERS[@]}" "$@" force; }
begun() { started || gluster volume start "$NAME"; }

mount_client() {
  local options=(--volfile-id "$NAME" --log-file /var/log/glusterfs/client.log --log-level WARNING) server
  for server in "${SERVERS[@]}"; do options+=(--volfile-server "$server"); done
  [[ $VOLUME_KIND == glusterfs-default ]] ||
    options+=(--direct-io-mode=enable --fopen-keep-cache=no --attribute-timeout=0 --entry-timeout=0 --negative-timeout=0)
  until_done "the volume to be mounted" mounted "${options[@]}" || return
  until_done "enough bricks to answer" timeout 10 stat "$VOLUME_AT" || return
  until_done "the volume to be writable" owned
}

mounted() { timeout 10 mountpoint -q "$VOLUME_AT" || glusterfs "$@" "$VOLUME_AT"; }

# Any node may be the first to mount the volume.
owned() {
  [[ $(timeout 10 stat -c %u:%g:%a "$VOLUME_AT") == "$OWNER:770" ]] ||
    { timeout 10 chown "$OWNER" "$VOLUME_AT" && timeout 10 chmod 0770 "$VOLUME_AT"; }
}

# Clients try to reconnect to a missing brick every three seconds. Until they have, and the brick has healed, losing
# another brick loses the quorum. So wait for both before starting the node, but continue after a timeout.
wait_for_the_others() {
  VOLUME_WAIT=15 until_done "the other nodes to find this brick again" found || return 0
  VOLUME_WAIT=15 until_done "this brick to catch up" healed || return 0
}

found() {
  local connected clients
  connected=$(gluster pool list | grep -cE '\sConnected\s*$')
  clients=$(gluster volume status "$NAME" clients | sed -n "/^Brick : $VOLUME_NODE:/,/^Brick :/p" |
    grep -oE '^[0-9.]+:[0-9]+ ' | cut -d : -f 1 | sort -u | wc -l)
  ((clients >= connected))
}

healed() {
  local entries # one count for each reachable brick
  entries=$(gluster volume heal "$NAME" info | grep -E '^Number of entries: [0-9]') && ! grep -q '[1-9]' <<<"$entries"
}

last_words() { tail -n 3 "/var/log/glusterfs/$1" 2>/dev/null || echo nothing; }
