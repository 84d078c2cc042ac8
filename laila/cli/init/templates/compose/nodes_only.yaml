@HEADER@
@PROJECT_NAME@
include: [laila-cluster/compose.yaml] # laila's three nodes, their network `peers`, and the credentials

@HOW_TO_CONNECT@
