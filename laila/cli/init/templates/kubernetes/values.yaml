# Your values for laila's nodes. chart/values.yaml explains all of them.
image: {repository: laila-node, tag: "@TAG@"}
credentials: # each becomes the Secret laila-NAME-credential
  app: {write: [app]}
@+@  tickets: {write: [tickets]}
