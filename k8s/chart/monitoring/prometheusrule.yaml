# Critical alerts should page someone; warnings can wait until morning. Metrics: docs/operate/monitoring.md.
# Every selector starts with the job, pod, claim or StatefulSet, which the chart replaces with those of its release.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: laila
spec:
  groups:
    - name: laila-nodes
      rules:
        - record: job:laila_nodes:targets
          expr: count by (namespace, job) (up{job="laila"})
        - record: job:laila_nodes:expected
          # A pod that is Pending or deleted is no target. The first source that exists tells how many there should be:
          # the members of a store, kube-state-metrics, the last hour if most targets have gone, or the nodes' peers.
          expr: |
            (
              max by (namespace, job) (sum without (state) (laila_replica_members{job="laila"})) > 0
              or max by (namespace, job) (
                label_replace(kube_statefulset_replicas{statefulset="laila"}, "job", "$1", "statefulset", "(.*)"))
              or max_over_time(job:laila_nodes:targets{job="laila"}[1h]) > 2 * job:laila_nodes:targets{job="laila"}
              or max by (namespace, job) (sum without (peer) (clamp_min(laila_peer_links{job="laila"}, 1))) + 1
            ) > job:laila_nodes:targets{job="laila"}
              or job:laila_nodes:targets{job="laila"}
        - alert: LailaTargetsMissing
          expr: job:laila_nodes:expected{job="laila"} - job:laila_nodes:targets{job="laila"} > 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "the scrape targets lack {{ $value }} of the nodes in {{ $labels.namespace }}"
            action: "run kubectl get pods; some are gone, Pending, or not selected by the Service"
        - alert: LailaNodeDown
          expr: up{job="laila"} == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} is not responding on its status port"
            action: "run kubectl describe pod and kubectl logs --previous; the last log line says why it exited"
        - alert: LailaMajorityDown
          # A pod that does not respond has no laila_ready, and its `up` is 0.
          expr: |
            (sum by (namespace, job) (laila_ready{job="laila"}) or 0 * job:laila_nodes:targets{job="laila"})
              <= job:laila_nodes:expected{job="laila"} / 2
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "half or more of the nodes in {{ $labels.namespace }} are down, missing or not ready"
            action: "run kubectl get pods, then kubectl exec POD -- laila health for the reasons"
        - alert: LailaNoTargets
          # The first clause fires for a day when one of several clusters disappears, the second while none exists.
          expr: |
            (count by (namespace, job) (max_over_time(up{job="laila"}[1d]))
              unless count by (namespace, job) (up{job="laila"}))
              or absent(up{job="laila"})
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "no node is scraped, so no other alert can fire (namespace: {{ $labels.namespace }})"
            action: "run kubectl get pods; they are gone, Pending, or not selected by the Service or ServiceMonitor"
        - alert: LailaNodeNotReady
          expr: laila_ready{job="laila"} == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} is not ready"
            action: "run kubectl exec POD -- laila status for the reasons"
        - alert: LailaPodHeld
          # From kube-state-metrics. Critical, because the pod is killed when its grace period ends.
          expr: count by (namespace, pod) (kube_pod_deletion_timestamp{pod=~"laila-[0-9]+"})
          for: 15m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.pod }} has been terminating for 15 minutes; the majority may need it"
            action: "run kubectl exec POD -- laila may-stop, and repair the member that it names; do not force it"
        - alert: LailaPoolUnusable
          # A replicated pool is also unusable on a node that is only cut off or being rebuilt. It has its own alerts.
          expr: laila_pool_usable{job="laila", kind!="replicated"} == 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.pod }} cannot use its pool {{ $labels.pool }}"
            action: "the disk is full, read-only or missing, or the pool's server is unreachable"
        - alert: LailaLinksMissing
          # laila_links would count the links of applications too.
          expr: |
            sum by (namespace, job, pod) (laila_peer_links{job="laila"})
              < on (namespace, job) group_left ()
            (count by (namespace, job) (laila_ready{job="laila"}) - 1)
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} has fewer links than there are other nodes"
            action: "run kubectl exec POD -- laila peers to see which peers are missing, and why"
        - alert: LailaHandshakesRefused
          # The health check of a load balancer closes or resets its connection without a handshake.
          expr: increase(laila_refused_handshakes_total{job="laila", reason!~"closed|broken"}[5m]) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} keeps refusing handshakes: {{ $labels.reason }}"
            action: "a node or a client has another secret or protocol, or the node is at its limit of links"
        - alert: LailaRequestsFail
          # A missing entry, a lost race and the refusal of an invalid request are correct answers. Successful
          # `invoke` requests do not count, because the heartbeats of replicas would hide the failures of applications.
          expr: |
            sum by (namespace, job, pod) (rate(laila_errors_total{job="laila",
                kind!~".*NotFound|ConditionFailed|LockTimeout|NotLeader|HistoryCompacted",
                kind!~"Unknown.*|BadValue|BadName|Immutable|UnsupportedType|AccessDenied"}[5m]))
              / sum by (namespace, job, pod) (rate(laila_requests_total{job="laila", op!="invoke"}[5m])
                or rate(laila_requests_total{job="laila", outcome="error"}[5m])) > 0.05
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "more than 5% of the requests to {{ $labels.pod }} fail"
            action: "see laila_errors_total for the kinds of errors"
        - alert: LailaCallsSlow
          expr: |
            histogram_quantile(0.9,
              sum by (namespace, job, pod, kind, le) (rate(laila_call_seconds_bucket{job="laila"}[5m]))) > 0.25
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "more than 10% of the {{ $labels.kind }} calls at {{ $labels.pod }} take over 250 ms"
            action: "check the disks and the links of the nodes, or the pool's server; clients log where the time went"
        - alert: LailaVolumeFillsUp
          expr: |
            kubelet_volume_stats_available_bytes{persistentvolumeclaim=~"(state-)?laila-([0-9]+|shared)"}
              / kubelet_volume_stats_capacity_bytes{persistentvolumeclaim=~"(state-)?laila-([0-9]+|shared)"} < 0.1
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.persistentvolumeclaim }} is nearly full"
            action: "expand the claim, or delete data that is no longer needed"
    - name: laila-replicas
      rules:
        - alert: LailaNoQuorum
          # A leader without a majority steps down. One node that knows no leader is merely cut off from it.
          expr: max by (namespace, job, store) (laila_replica_quorum{job="laila"}) == 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "no node in {{ $labels.namespace }} knows a leader of {{ $labels.store }}"
            action: "bring nodes back; if a majority has lost its volumes permanently, run laila replicas recover"
        - alert: LailaStoreErased
          # Nodes that are all blank create a new store, as in a new cluster. Only past metrics show the difference.
          expr: |
            (count by (namespace, job, store, id) (max_over_time((laila_replica_info{job="laila"}
                and on (namespace, job, pod, store) laila_replica_quorum{job="laila"} == 1)[1d:1m]))
              unless count by (namespace, job, store, id) (laila_replica_info{job="laila"}))
              and on (namespace, job, store) laila_replica_rows{job="laila"}
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "no running node has the store {{ $labels.store }} any more"
            action: "the volumes were deleted or replaced; reattach them, or restore the backup"
        - alert: LailaReplicaRebuilding
          expr: max by (namespace, job, store) (laila_replica_members{job="laila", state=~"blank|rebuilding"}) > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "a replica of {{ $labels.store }} is new or lost its data, and is not yet part of the quorum"
            action: "do not stop another node until it is ready; laila replicas status shows the progress"
        - alert: LailaFrequentElections
          # A rollout causes at most one handover for each pod.
          expr: max by (namespace, job, store) (changes(laila_replica_term{job="laila"}[15m])) > 10
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "the leader of {{ $labels.store }} keeps changing, and writes pause each time"
            action: "look for slow disks, throttled CPUs and packet loss between the nodes"
        - alert: LailaReplicaUnreachable
          expr: max by (namespace, job, store) (laila_replica_members{job="laila", state="unreachable"}) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "a replica of {{ $labels.store }} has not answered another one for ten minutes"
            action: "run laila replicas status; if its volume is gone for good, delete its claim and its pod"
        - alert: LailaReplicaBehind
          expr: max by (namespace, job, store) (laila_replica_members{job="laila", state="behind"}) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: "a replica of {{ $labels.store }} does not keep up with the leader"
            action: "run laila replicas status, and check that node's disk and network"
        - alert: LailaValuesMissing
          expr: laila_replica_missing{job="laila"} > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} lacks large values of {{ $labels.store }} that no other node offers"
            action: "start all nodes; laila replicas scrub then names the entries to write again or restore"
        - alert: LailaReplicaDamaged
          expr: laila_replica_quarantined{job="laila"} > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.pod }} has quarantined data of {{ $labels.store }}"
            action: "a disk may be failing; inspect the files in .laila/quarantine, then remove them"
