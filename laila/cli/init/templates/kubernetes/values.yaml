# Your values for laila's nodes. chart/values.yaml explains all of them.
image: {repository: laila-node, tag: "@TAG@"}
