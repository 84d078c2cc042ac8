topology: shared-volume
sharedVolume:
  nfs: {server: files.example.org, path: /exports/laila}
