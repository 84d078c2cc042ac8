# Alerts: critical ones wake somebody, warnings can wait until the morning. Metrics: docs/operate/node.md, Status port.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: laila
spec:
  groups:
    - name: laila-nodes
      rules:
        - alert: LailaNodeDown
          expr: up{job="laila"} == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} does not answer on its status port"
            action: "kubectl describe pod, kubectl logs --previous: its last line says why it ended"
        - alert: LailaMajorityDown
          # A pod that does not answer has no laila_ready, and its `up` is 0.
          expr: |
            (sum by (namespace) (laila_ready) or 0 * count by (namespace) (up{job="laila"}))
              <= count by (namespace) (up{job="laila"}) / 2
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "half or more of the nodes in {{ $labels.namespace }} are down or not ready"
            action: "kubectl get pods; kubectl exec POD -- laila health: the reasons"
        - alert: LailaNoTargets
          # The first part finds one cluster of several, for a day. The second part holds for as long as there is none.
          expr: |
            (count by (namespace) (max_over_time(up{job="laila"}[1d])) unless count by (namespace) (up{job="laila"}))
              or absent(up{job="laila"})
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "no node is scraped, so no other alert can fire (namespace: {{ $labels.namespace }})"
            action: "kubectl get pods: they are gone or Pending, or the Service or the ServiceMonitor does not select them"
        - alert: LailaNodeNotReady
          expr: laila_ready == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} is not ready"
            action: "kubectl exec POD -- laila status: the reasons"
        - alert: LailaPoolUnusable
          expr: laila_pool_usable == 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.pod }} cannot use its pool {{ $labels.pool }}"
            action: "the disk is full, read-only or gone, or the server behind the pool is away"
        - alert: LailaLinksMissing
          expr: |
            sum by (namespace, pod) (laila_links{state="up"})
              < on (namespace) group_left ()
            (count by (namespace) (laila_ready) - 1)
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} has fewer links than there are other nodes"
            action: "kubectl exec POD -- laila peers: who is missing, and why"
        - alert: LailaHandshakesRefused
          expr: sum by (namespace, pod, reason) (increase(laila_refused_handshakes_total[10m])) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} keeps refusing somebody: {{ $labels.reason }}"
            action: "a node or a program has another secret, or somebody tries the door"
        - alert: LailaRequestsFail
          expr: |
            sum by (namespace, pod) (rate(laila_requests_total{direction="in", outcome="error"}[5m]))
              / sum by (namespace, pod) (rate(laila_requests_total{direction="in"}[5m])) > 0.05
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "more than one in twenty requests to {{ $labels.pod }} fails"
            action: "laila_errors_total says of which kind"
        - alert: LailaVolumeFillsUp
          expr: |
            kubelet_volume_stats_available_bytes{persistentvolumeclaim=~"(state-)?laila-.*"}
              / kubelet_volume_stats_capacity_bytes{persistentvolumeclaim=~"(state-)?laila-.*"} < 0.1
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.persistentvolumeclaim }} is nearly full"
            action: "grow the claim, or forget what nobody needs"
    - name: laila-replicas
      rules:
        - alert: LailaNoQuorum
          expr: laila_replica_quorum == 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.pod }} sees too few replicas of {{ $labels.store }} that count"
            action: "bring nodes back; if a majority has lost its volumes for good: laila replicas recover"
        - alert: LailaStoreErased
          # Nodes that are all blank are ready, like those of a new cluster. Only their past tells the difference.
          expr: |
            (count by (namespace, store) (max_over_time(laila_replica_membership[1d]))
              unless count by (namespace, store) (laila_replica_membership))
              and count by (namespace, store) (laila_replica_names)
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "no running node has the store {{ $labels.store }} any more"
            action: "the volumes were deleted or exchanged; put them back, or restore the backup"
        - alert: LailaReplicaRebuilding
          expr: max by (namespace, store) (laila_replica_members{state=~"blank|rebuilding"}) > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "a replica of {{ $labels.store }} lost its data and does not count yet"
            action: "stop no other node until it is ready; laila replicas status shows the progress"
        - alert: LailaQuorumFailures
          expr: sum by (namespace, store) (increase(laila_replica_quorum_failures_total[10m])) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "too few replicas of {{ $labels.store }} answer at times"
            action: "laila replicas status"
        - alert: LailaReplicaUnreachable
          expr: max by (namespace, store) (laila_replica_members{state="unreachable"}) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "a replica of {{ $labels.store }} has not answered for ten minutes"
            action: "laila replicas status; one that will never come back: laila replicas members replace OLD NEW --lost"
        - alert: LailaReplicaBehind
          expr: laila_replica_lag > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} lacks {{ $value }} newest versions of {{ $labels.store }}"
            action: "laila replicas repair"
        - alert: LailaReplicaNotCompared
          expr: time() - laila_replica_compared_timestamp_seconds > 900
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} has not compared the replicas of {{ $labels.store }} for long"
            action: "its log says what hinders it"
        - alert: LailaReplicaDamaged
          expr: laila_replica_suspect > 0 or laila_replica_quarantined > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} has damaged copies in {{ $labels.store }}"
            action: "a disk may be failing; look at .laila/quarantine, then remove what you have seen"
