# shellcheck shell=bash disable=SC2154  # sourced by laila-volume-node, which sets the uppercase variables
# sshfs: the first node serves a directory of its own volume with sshd, and all nodes mount it, including the first.
#
# One key, generated for the run and mounted at VOLUME_KEY, is both the server's host key and the clients' identity.
PORT=2222
KEY=${VOLUME_KEY:-/run/volume/key}
OWN=/run/laila-volume

mount_volume() {
  [[ -r $KEY ]] || die "cannot read the key $KEY"
  mkdir -p "$OWN"
  local public
  public=$(ssh-keygen -y -f "$KEY") || die "$KEY is not a valid ssh key"
  echo "$public" >"$OWN/authorized_keys"
  echo "[$FIRST]:$PORT $public" >"$OWN/known_hosts"
  if serves; then serve_directory; fi
  # Mount it as a user would: the default caches are part of what is tested.
  local options="port=$PORT,IdentityFile=$KEY,UserKnownHostsFile=$OWN/known_hosts,StrictHostKeyChecking=yes,BatchMode=yes"
  options+=",ConnectTimeout=5,ServerAliveInterval=5,ServerAliveCountMax=2,reconnect,allow_other,default_permissions"
  until_done "$FIRST to serve its directory" sshfs -o "$options" "laila@$FIRST:$STORAGE/files" "$VOLUME_AT" ||
    die "last error: $(sshfs -o "$options" "laila@$FIRST:$STORAGE/files" "$VOLUME_AT" 2>&1 | tail -n 3)"
}

serve_directory() {
  install -d -o "${OWNER%:*}" -g "${OWNER#*:}" -m 0770 "$STORAGE/files"
  install -d -m 0755 /run/sshd
  /usr/sbin/sshd -f /dev/null -h "$KEY" -p "$PORT" -E /var/log/sshd.log \
    -o "AuthorizedKeysFile=$OWN/authorized_keys" -o AllowUsers=laila -o PasswordAuthentication=no \
    -o KbdInteractiveAuthentication=no -o UsePAM=no -o 'Subsystem=sftp internal-sftp' -o ForceCommand=internal-sftp \
    -o AllowTcpForwarding=no -o X11Forwarding=no -o PidFile=/run/sshd.pid || die "sshd failed to start"
}
