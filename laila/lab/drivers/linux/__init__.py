"""Linux features that several drivers use: control groups, disks, mounts and shifted clocks."""
