#!/usr/bin/env bash
# MooseFS 3.0.117 with libfuse 3.14 (Debian 12).
# Expected: a MooseFS mount has the type `fuse.mfs`, and its options are in mountinfo or on mfsmount's command line, as with sshfs.
# Seen: the type is plain `fuse`, and only the source `mfs#HOST:PORT` names MooseFS. The option mfsnobsdlocks, which keeps flock on the machine,
#   is in neither place, because mfsmount overwrites its command line. It is in the file `.params` of the mount, which has the mode 0400.
# Why it matters: a program that looks for network file systems by type takes this one for an unknown FUSE mount, and only root can tell whether
#   its locks reach other machines.
# Seen 2026-12-31. Needs root and /dev/fuse. All runs from a temporary folder, in namespaces of its own; nothing is installed.
set -euo pipefail
if [[ $# == 0 ]]; then
  dir=$(mktemp -d)
  trap 'rm -rf "$dir"' EXIT
  mkdir -p "$dir"/{lists/partial,state,mount}
  (
    cd "$dir"
    apt=(apt-get -o "Dir::State::lists=$dir/lists")
    "${apt[@]}" update && "${apt[@]}" download moosefs-{master,client}=3.0.117-1 {libfuse3-3,fuse3}=3.14.0-4
  ) >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
  find "$dir" -name '*.deb' -exec dpkg-deb --extract {} "$dir/files" \;
  unshare --net --mount --pid --fork --kill-child --mount-proc "$BASH" "$0" "$dir"
  exit
fi

cd "$1"
export LD_LIBRARY_PATH=$PWD/files/lib/x86_64-linux-gnu:$PWD/files/usr/lib/x86_64-linux-gnu
ip link set lo up
cp files/var/lib/mfs/metadata.mfs.empty state/metadata.mfs
echo '127.0.0.1 / rw,maproot=0' >exports
printf '%s\n' WORKING_{USER,GROUP}=root "DATA_PATH=$PWD/state" "EXPORTS_FILENAME=$PWD/exports" >settings
{ files/usr/sbin/mfsmaster -c settings start && files/usr/bin/mfsmount "$PWD/mount" -H 127.0.0.1 -o mfsnobsdlocks; } >log 2>&1 || { cat log; exit 1; }

shown=$(findmnt --noheadings --raw --output FSTYPE,SOURCE,OPTIONS mount)
command=$(pgrep --list-full mfsmount)
parameter="$(stat --format %a mount/.params) $(grep mfsnobsdlocks mount/.params)"
printf 'mountinfo: %s\nprocess:   %s\n.params:   %s\n' "$shown" "$command" "$parameter"
[[ $shown == 'fuse mfs#127.0.0.1:9421 '* && $shown$command != *mfsnobsdlocks* && $parameter == '400 mfsnobsdlocks: (defined)' ]]
