# Prometheus alert rules; list this file in `rule_files`. See docs/operations/monitoring.md.
# To watch several clusters, give the targets of each its own `cluster` label. In Kubernetes, the namespace tells them apart.
groups:
  - name: ayder
    rules:
      - alert: AyderDown
        expr: up{job="ayder"} == 0
        for: 1m
        annotations: {summary: "{{ $labels.instance }} is unreachable, or rejects the scraper's token"}
      - alert: AyderNotReady
        expr: ayder_ready == 0
        for: 5m
        annotations: {summary: "{{ $labels.instance }} is not ready; see its /ready"}
      - alert: AyderNoLeader
        expr: sum by (cluster, namespace, job) (ayder_raft_role == bool 0) == 0
        for: 1m
        annotations: {summary: "the cluster has no leader, so writes fail"}
      - alert: AyderWritesStalled
        expr: max by (cluster, namespace, job) (ayder_raft_stalled_seconds > 30)
        annotations: {summary: "the cluster has a leader but completes no writes; see the leader's /ready"}
      - alert: AyderPeerAway
        expr: ayder_raft_peer_connected == 0 or ayder_raft_peer_reachable == 0
        for: 5m
        annotations: {summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}: another failure may break the quorum"}
      - alert: AyderFollowerBehind
        expr: ayder_raft_peer_lag_entries > 1000 and deriv(ayder_raft_peer_lag_entries[10m]) > 0
        for: 10m
        annotations: {summary: "replication lag of {{ $labels.peer }} is growing"}
      - alert: AyderReplicationBacklog
        expr: ayder_raft_backlogs_overdue > 0
        for: 2m
        annotations: {summary: "a voter lags by more than a write's timeout; see /ready on {{ $labels.instance }}"}
      - alert: AyderLeaderDiskSlow # if it can, such a leader hands over within a minute
        expr: ayder_raft_leader_disk_slow == 1
        for: 1m
        annotations: {summary: "every write waits for the slow disk of the leader {{ $labels.instance }}; see its /ready"}
      - alert: AyderDiskDamaged # the empty disks of a new cluster count as damaged until all its nodes have started
        expr: >-
          (ayder_raft_damaged == 1 unless ayder_raft_term == 0)
          or ayder_scrub_damaged_files > 0 or increase(ayder_scrub_damages_total[1h]) > 0
        annotations: {summary: "the disk of {{ $labels.instance }} has corrupted or lost data; replace it, unless it is new"}
      - alert: AyderRecordsUnreadable
        expr: ayder_damaged_records > 0
        for: 5m
        annotations: {summary: "{{ $labels.instance }} has found no intact copy of {{ $value }} records; see its /ready"}
      - alert: AyderArchiveBehind
        expr: ayder_archive_lag_seconds > 60
        for: 1m
        annotations: {summary: "the archive lags by {{ $value }} seconds; see /ready on {{ $labels.instance }}"}
      - alert: AyderArchiveIncomplete # a loss that the leader repairs at once does not fire it
        expr: ayder_archive_incomplete == 1
        for: 2m
        annotations: {summary: "the archive may not be restorable; see /ready on {{ $labels.instance }}"}
      - alert: AyderPackingBehind
        expr: ayder_packing_behind == 1
        for: 10m
        annotations: {summary: "the log of {{ $labels.instance }} grows faster than it is packed; its /ready gives the reason"}
      - alert: AyderDiskNearlyFull # the node exporter (adapt the mount point) and the kubelet also cover a node that is down
        expr: >-
          ayder_limit_use_ratio{resource="disk"} >= 0.9
          or node_filesystem_avail_bytes{mountpoint="/var/lib/ayder"} / node_filesystem_size_bytes < 0.1
          or kubelet_volume_stats_available_bytes{persistentvolumeclaim=~"data-ayder-.+"} / kubelet_volume_stats_capacity_bytes < 0.1
        for: 5m
        annotations: {summary: "the disk of {{ $labels.instance }} is nearly full: writes will be refused"}
      - alert: AyderMemoryNearlyFull # a restart needs the memory that is in use now, plus that of a checkpoint
        expr: ayder_memory_restart_bytes > 0.9 * ayder_memory_limit_bytes
        for: 5m
        annotations: {summary: "{{ $labels.instance }} is near its memory limit, or would be at a restart; run ayder doctor"}
      - alert: AyderKeysNearlyFull
        expr: ayder_kv_fill_ratio > 0.8
        annotations: {summary: "the KV store is over 80% full and rejects writes at 90%; raise kv.map_bytes on {{ $labels.instance }}"}
      - alert: AyderLimitNearlyReached # the disk and the KV store have their own alerts; also exclude what is full by design
        expr: max by (cluster, namespace, job, resource) (ayder_limit_use_ratio{resource!~"disk|kv_store"} >= 0.8)
        for: 1m
        annotations: {summary: "80% of the limit on {{ $labels.resource }} is used; ayder doctor gives the remedy"}
      # A log shipper drops a rejected batch, or repeats it forever. This fires if there are rejections now, and there were some
      # 10 to 70 minutes ago, so a single short burst does not count. The subquery keeps it firing between rare rejections.
      - alert: AyderProduceRejected
        expr: >-
          max_over_time((sum by (cluster, namespace, job, status) (increase(ayder_produce_rejections_total{status=~"4.."}[5m])) > 0
          and sum by (cluster, namespace, job, status) (increase(ayder_produce_rejections_total[1h] offset 10m)) > 0)[10m:1m])
        annotations: {summary: "produce requests keep getting {{ $labels.status }}; ayder top --tokens shows whose they are"}
      - alert: AyderCertificateEnds
        expr: >-
          ayder_http_certificate_expires_seconds - time() < 14 * 86400 or ayder_peer_certificate_expires_seconds - time() < 14 * 86400
          or ayder_peer_ca_expires_seconds - time() < 14 * 86400
        annotations: {summary: "a certificate of {{ $labels.instance }} expires within 14 days; its /ready says which"}
      - alert: AyderRenewalFails
        expr: ayder_renewals_failing > 0
        for: 5m
        annotations: {summary: "{{ $labels.instance }} cannot load a new token or certificate; see its /ready"}
      - alert: AyderBackgroundWorkFails
        expr: increase(ayder_background_failures_total[10m]) > 0
        annotations: {summary: "the task {{ $labels.task }} failed on {{ $labels.instance }}; search its log for ayder.supervision"}
      - alert: AyderRocketMemoryFull
        expr: increase(ayder_rocket_refused_total[5m]) > 0
        annotations: {summary: "rocket topic memory is full on {{ $labels.instance }}"}
      - alert: AyderQueryFailed
        expr: max by (cluster, namespace, job) (ayder_streams_failed > 0)
        annotations: {summary: "a continuous query has failed; run ayder stream ls -l"}
      - alert: AyderQueryDropsRecords
        expr: max by (cluster, namespace, job) (ayder_streams_dropping > 0)
        annotations: {summary: "a continuous query is dropping records; run ayder stream ls -l"}
      # Every node reports groups and queues. A follower's figures may be stale, so they count only while there is no leader.
      - alert: AyderConsumersBehind # raise the threshold for groups that read periodically
        expr: >-
          max by (cluster, namespace, job, group, topic) (ayder_group_lag_seconds > 900
          unless on (cluster, namespace, job, instance) (ayder_raft_role != 0 and on (cluster, namespace, job) ayder_raft_role == 0))
        for: 5m
        annotations: {summary: "{{ $labels.group }} has stopped or is over 15 minutes behind on {{ $labels.topic }}"}
      - alert: AyderWebhookFailing
        expr: max by (cluster, namespace, job, group, topic) (ayder_webhook_failing > 0)
        for: 5m
        annotations: {summary: "the webhook of {{ $labels.group }} on {{ $labels.topic }} cannot deliver; run ayder webhook ls"}
      - alert: AyderScheduleFailing
        expr: max by (cluster, namespace, job) (ayder_schedules_failing > 0 or ayder_schedule_lateness_seconds > 60)
        for: 2m
        annotations: {summary: "a schedule cannot fire; run ayder schedule ls"}
      - alert: AyderQueueProblem
        expr: max by (cluster, namespace, job) (ayder_queues_full > 0 or ayder_queues_stuck > 0 or ayder_queues_misconfigured > 0)
        for: 5m
        annotations: {summary: "a work queue is full, stuck or misconfigured; run ayder queue ls --problems"}
      - alert: AyderQueueBacklog # raise the threshold for queues that are drained periodically
        expr: >-
          max by (cluster, namespace, job, group, topic) (ayder_queue_lag_seconds > 900 unless ayder_queue_paused == 1
          unless on (cluster, namespace, job, instance) (ayder_raft_role != 0 and on (cluster, namespace, job) ayder_raft_role == 0))
        for: 5m
        annotations:
          summary: >-
            due records of {{ $labels.topic }} have waited over 15 minutes for a worker of {{ $labels.group }};
            if the queue is unused, run ayder queue rm {{ $labels.topic }} {{ $labels.group }}
      - alert: AyderWorkerStuck # raise the threshold for jobs that take longer
        expr: >-
          max by (cluster, namespace, job, group, topic) (ayder_queue_lease_seconds > 3600 unless ayder_queue_paused == 1
          unless on (cluster, namespace, job, instance) (ayder_raft_role != 0 and on (cluster, namespace, job) ayder_raft_role == 0))
        for: 5m
        annotations: {summary: "a worker of {{ $labels.group }} has held a record of {{ $labels.topic }} for over an hour"}
      # `increase` ignores the first value of a series, so the remaining rules count a new one in full. The counters of groups
      # and queues include old losses, so they are new only if the node was scraped without them before.
      - alert: AyderGroupRecordsRemoved
        expr: >-
          max by (cluster, namespace, job, group, topic) (increase(ayder_group_removed_records_total[15m]) > 0
          or (ayder_group_removed_records_total > 0 unless last_over_time(ayder_group_removed_records_total[1h] offset 15m))
          and on (cluster, namespace, job, instance) ayder_ready offset 15m == 1)
        annotations: {summary: "records of {{ $labels.topic }} were deleted before {{ $labels.group }} processed them"}
      - alert: AyderQueueRecordsRemoved
        expr: >-
          max by (cluster, namespace, job, group, topic) (increase(ayder_queue_removed_records_total{group!~".+[.]redrive"}[15m]) > 0
          or (ayder_queue_removed_records_total{group!~".+[.]redrive"} > 0 unless last_over_time(ayder_queue_removed_records_total[1h] offset 15m))
          and on (cluster, namespace, job, instance) ayder_ready offset 15m == 1)
        annotations: {summary: "retention deleted records of {{ $labels.topic }} before {{ $labels.group }} finished them"}
      - alert: AyderDeadLetters
        expr: >-
          max by (cluster, namespace, job, group, topic) (increase(ayder_queue_dead_records_total[15m]) > 0
          or (ayder_queue_dead_records_total > 0 unless last_over_time(ayder_queue_dead_records_total[1h] offset 15m))
          and on (cluster, namespace, job, instance) ayder_ready offset 15m == 1)
        annotations: {summary: "{{ $labels.group }} dead-lettered records of {{ $labels.topic }}"}
      - alert: AyderPipelineDeadLetters
        expr: >-
          sum by (cluster, namespace, job, group, topic) (
          last_over_time(ayder_pipeline_dead_letters_total[15m]) unless last_over_time(ayder_pipeline_dead_letters_total[1h] offset 15m)
          or increase(ayder_pipeline_dead_letters_total[15m]))
          > 0.5 * sum by (cluster, namespace, job, group, topic) (
          last_over_time(ayder_pipeline_records_total[15m]) unless last_over_time(ayder_pipeline_records_total[1h] offset 15m)
          or increase(ayder_pipeline_records_total[15m]))
        annotations: {summary: "the pipeline {{ $labels.group }} dead-letters most records of {{ $labels.topic }}"}
