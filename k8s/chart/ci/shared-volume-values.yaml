topology: shared-volume
sharedVolume: {size: 7Gi, storageClass: my-shared-class}
