# shellcheck shell=bash disable=SC2154  # sourced by laila-volume-node, which sets the uppercase variables
# s3fs: the first node serves S3, and all nodes mount its single bucket. Objects are kept in the server's memory and are
# lost when the first node stops. That is acceptable here, because this volume is only for testing.
PORT=9000
BUCKET=shared

mount_volume() {
  local complaints=/var/log/s3fs.log
  if serves; then
    # Use Debian's Python regardless of PATH, because moto is installed as a Debian package.
    (cd /tmp && exec /usr/bin/python3 -m moto.server -H 0.0.0.0 -p "$PORT" >/var/log/s3.log 2>&1) &
    until_done "the S3 server to create a bucket" ask PUT || die "server log: $(tail -n 3 /var/log/s3.log)"
  fi
  until_done "$FIRST to serve the bucket" ask HEAD || die "the S3 server is not reachable"
  install -m 0600 /dev/null /run/s3-credentials
  echo lab:lab >/run/s3-credentials # the server does not check credentials
  # Mount it as a user would: the default caches are part of what is tested.
  # Without `ensure_diskfree` (MB), s3fs 1.95 does not mount while less than a tenth of the disk is free.
  # It requires 50 MB more than this value, and a lab node's /tmp has 64 MB.
  s3fs "$BUCKET" "$VOLUME_AT" -o "url=http://$FIRST:$PORT,use_path_request_style,endpoint=us-east-1" \
    -o ensure_diskfree=1 \
    -o "passwd_file=/run/s3-credentials,allow_other,uid=${OWNER%:*},gid=${OWNER#*:},umask=0007,logfile=$complaints" ||
    die "s3fs failed to mount: $(tail -n 3 "$complaints" 2>/dev/null)"
  until_done "s3fs to mount" mountpoint "$VOLUME_AT" || die "s3fs log: $(tail -n 3 "$complaints" 2>/dev/null)"
}

# ask METHOD : sends a request for the bucket, and succeeds if the status is 200.
ask() {
  local answer
  exec 3<>"/dev/tcp/$FIRST/$PORT" || return
  printf '%s /%s HTTP/1.0\r\nHost: %s\r\nContent-Length: 0\r\n\r\n' "$1" "$BUCKET" "$FIRST:$PORT" >&3
  read -r -t 5 answer <&3
  exec 3>&-
  [[ $answer == *' 200 '* ]]
}
