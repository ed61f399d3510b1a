# Prometheus alerting rules. `namespace` and `job` identify a release; `pod` or `instance` identifies a process.
# `shard` identifies a Raft group. Only the nodes of a deployment with several shards export that label.
groups:
  - name: durable-streams
    rules:
      - alert: DurableStreamsNoLeader
        expr: max by (namespace, job, shard) (durable_streams_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.shard }}Shard {{ . }}{{ else }}The cluster{{ end }} has no leader; reads and writes are failing."
          description: >-
            Electing a leader needs a quorum of voters. Start the nodes that are down, and check /readyz?verbose on the
            others. If a majority of the disks is permanently lost, see `durable-streams admin recover --help`.
      - alert: DurableStreamsQuorumLost
        # The `or` branch fires if no voter is up now but one was within the last hour.
        expr: >-
          count by (namespace, job, shard) (durable_streams_raft_is_voter == 1)
          < floor(max by (namespace, job, shard) (durable_streams_raft_voters) / 2) + 1
          or (max by (namespace, job, shard) (max_over_time(durable_streams_raft_voters[1h]))
          unless on (namespace, job, shard) durable_streams_raft_is_voter == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Fewer than a quorum of voters{{ with $labels.shard }} of shard {{ . }}{{ end }} are up; writes are failing."
          description: >-
            Run `durable-streams admin status` to find the missing nodes. Restart them, or replace them with empty nodes
            of the same name.
      - alert: DurableStreamsShardUnreachable
        # The other processes report this, so it also fires for a shard that Prometheus has never scraped.
        expr: count by (namespace, job, target_shard) (durable_streams_shard_reachable == 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.target_shard }} is unreachable from {{ $value }} nodes or gateways."
          description: >-
            They answer requests for its streams with 503. Run `durable-streams admin status`. If the shard has a
            leader, check the network between those processes and its members.
      - alert: DurableStreamsNodeMissing
        expr: >-
          count by (namespace, job, shard) (durable_streams_raft_is_voter == 1)
          < max by (namespace, job, shard) (durable_streams_raft_voters)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A voter{{ with $labels.shard }} of shard {{ . }}{{ end }} is down or is not being scraped."
          description: Run `durable-streams admin status` to find the missing node.
      - alert: DurableStreamsNotReady
        expr: durable_streams_ready{check!="storage"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is failing the {{ $labels.check }} readiness check."
          description: Check /readyz?verbose on its ops listener for the cause and the fix.
      - alert: DurableStreamsFrequentLeaderChanges
        expr: max by (namespace, job, shard) (increase(durable_streams_raft_leader_changes_total[15m])) > 8
        labels: {severity: warning}
        annotations:
          summary: "The leader{{ with $labels.shard }} of shard {{ . }}{{ end }} is changing frequently; each change stalls requests for about a second."
          description: Check the nodes for CPU starvation, slow fsyncs and packet loss.
      - alert: DurableStreamsFollowerLagging
        expr: durable_streams_raft_follower_lag_entries > 5000 and durable_streams_raft_follower_active == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} log entries behind the leader{{ with $labels.shard }} of shard {{ . }}{{ end }} and is not catching up."
          description: >-
            Its disk is full, or its disk or CPU is too slow for the write load. Run `durable-streams admin status`.
      - alert: DurableStreamsReplicaDivergence
        expr: sum by (namespace, job, shard) (increase(durable_streams_raft_state_hash_mismatches_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Two nodes{{ with $labels.shard }} of shard {{ . }}{{ end }} have different state after applying the same log."
          description: >-
            The diverged node is identified by majority and replaced. Start any missing nodes so that a majority can be
            reached.
      - alert: DurableStreamsPeerDisconnected
        expr: >-
          durable_streams_peer_connected{lane="raft"} == 0
          and on (namespace, job, shard) (count by (namespace, job, shard) (durable_streams_raft_is_voter == 1)
          == max by (namespace, job, shard) (durable_streams_raft_voters))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot reach {{ $labels.peer }}, although all voters are up."
          description: >-
            The node logs the cause once. Check network policies, DNS resolution and whether the peer address has
            changed.
      - alert: DurableStreamsPeerRejected
        expr: sum by (namespace, job, shard, reason) (increase(durable_streams_peer_rejected_total[15m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Peer connections are being rejected (reason: {{ $labels.reason }})."
          description: >-
            The caller may belong to another cluster, have been removed, or be running on a stale copy of its data
            directory. The log identifies it.
      - alert: DurableStreamsStorageStalled
        expr: durable_streams_ready{check="storage"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A storage operation on {{ or $labels.pod $labels.instance }} does not finish."
          description: >-
            Run `durable-streams admin status`, which names the operation, and check the node's volume. Do not restart
            other nodes meanwhile, because this one may not count towards a quorum.
      - alert: DurableStreamsSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, shard, pod, instance, le)
          (rate(durable_streams_wal_sync_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 fsync latency on {{ or $labels.pod $labels.instance }} is {{ $value | humanizeDuration }}."
          description: Every append waits for an fsync on a quorum of nodes. A leader that is far slower than a follower hands over.
      - alert: DurableStreamsDiskSpaceLow
        expr: durable_streams_disk_free_bytes < 3 * durable_streams_disk_reserve_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value | humanize1024 }}B of disk space is free on {{ or $labels.pod $labels.instance }}."
          description: >-
            Appends will soon be rejected. Expand the volume, delete streams, or reduce retention (retain-bytes,
            retain-age or ttl in the prefixes setting).
      - alert: DurableStreamsAppendsRejected
        expr: durable_streams_appends_rejected == 1 unless durable_streams_read_only == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is rejecting appends."
          description: >-
            Run `durable-streams admin status` to find the cause. If disk space is low, reads and deletes still work:
            expand the volumes or delete streams.
      - alert: DurableStreamsReadOnly
        expr: max by (namespace, job, shard) (durable_streams_read_only) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.shard }}Shard {{ . }}{{ else }}The cluster{{ end }} is read-only."
          description: >-
            Writers get 503. Finish the split or the maintenance, and then run `durable-streams admin read-only off`.
      - alert: DurableStreamsDiskFull
        expr: durable_streams_disk_writes_rejected == 1 or durable_streams_follower_disk_full == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }} is almost full."
          description: >-
            The node cannot accept new writes or serve them as leader. If this affects too many nodes for a quorum,
            appends are rejected. Expand the volume or delete streams.
      - alert: DurableStreamsHighErrorRate
        expr: >-
          sum by (namespace, job) (rate(durable_streams_http_requests_total{status=~"5.."}[5m]))
          / sum by (namespace, job) (rate(durable_streams_http_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of HTTP requests are failing with a 5xx status."
          description: Likely causes are a missing leader, a full disk or restarting nodes. Check the other alerts.
      - alert: DurableStreamsOverloaded
        expr: >-
          sum by (namespace, job, limit) (rate(durable_streams_limit_rejections_total[5m]))
          / ignoring (limit) group_left sum by (namespace, job)
          (rate(durable_streams_http_requests_total[5m]) or rate(durable_streams_grpc_calls_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The limit {{ $labels.limit }} is rejecting {{ $value | humanizePercentage }} of requests."
          description: The runbook gives the action for each group of limits.
      - alert: DurableStreamsHighEventLoopLag
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, shard, pod, instance, le)
          (rate(durable_streams_event_loop_lag_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 event loop lag on {{ or $labels.pod $labels.instance }} is {{ $value | humanizeDuration }}."
          description: >-
            The process is overloaded or short of CPU; check for throttling. Sustained lag causes leader elections.
      - alert: DurableStreamsClockSkew
        expr: durable_streams_wall_clock_untrusted == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The wall clock of {{ or $labels.pod $labels.instance }} jumped forward or disagrees with the other nodes."
          description: >-
            Check time synchronization (NTP) on the host. While the clock is untrusted, it does not trigger
            Stream-Expires-At.
      - alert: DurableStreamsCertificateExpiring
        expr: durable_streams_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.listener }} certificate of {{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: >-
            TLS connections fail once it expires. Renew it with `durable-streams secure DIR --renew`; no restart is
            needed.
      - alert: DurableStreamsBackupMissing
        # Requires kube-state-metrics. Adjust the pattern if your CronJob has a different name.
        # A CronJob that has never succeeded has no success time, so its creation time is used.
        expr: >-
          time() - (kube_cronjob_status_last_successful_time{cronjob=~".*durable-streams.*-backup"}
          or kube_cronjob_created{cronjob=~".*durable-streams.*-backup"}) > 2 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cronjob }} has had no successful backup for {{ $value | humanizeDuration }}."
          description: >-
            Check the logs of its latest Job. Common causes are expired credentials and a full backup repository.
      - alert: DurableStreamsErasureOverdue
        expr: durable_streams_erasure_age_seconds > 0.9 * durable_streams_erasure_deadline_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.pod }} may still store data that was deleted {{ $value | humanizeDuration }} ago."
          description: >-
            The node is about to miss the erase-within deadline, or has missed it. `durable-streams admin purge` shows
            the step at which its erasure cycle waits.
      - alert: DurableStreamsBucketBlocksLost
        # The counter also covers a single node that reads from the wrong store.
        expr: >-
          max by (namespace, job, shard) (durable_streams_bucket_lost_objects) > 0
          or sum by (namespace, job, shard) (increase(durable_streams_bucket_lost_blocks_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Acknowledged data{{ with $labels.shard }} of shard {{ . }}{{ end }} is missing from the bucket or damaged."
          description: >-
            Reads of that data fail with data_loss. Stop whatever deletes objects, such as a lifecycle rule, and run
            `durable-streams admin repair-bucket`.
      - alert: DurableStreamsBucketUploadsStalled
        expr: max by (namespace, job, shard) (durable_streams_bucket_upload_age_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An upload{{ with $labels.shard }} of shard {{ . }}{{ end }} has been failing for {{ $value | humanizeDuration }}."
          description: Old data stays on the disks, which fill up. The leader's log has the bucket's response.
      - alert: DurableStreamsBucketRequestsFailing
        expr: >-
          sum by (namespace, job, shard, pod, instance) (rate(durable_streams_bucket_requests_total{result="error"}[5m]))
          / sum by (namespace, job, shard, pod, instance) (rate(durable_streams_bucket_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the bucket requests of {{ or $labels.pod $labels.instance }} are failing."
          description: Reads of old data get 503. Check the node's log, its credentials and the object store.
      - alert: DurableStreamsBucketSweepOverdue
        # The age counts from 1970 until the first sweep under a prefix is complete. That sweep copies all inherited
        # objects, which can take long and has its own alert.
        expr: >-
          max by (namespace, job, shard) (durable_streams_bucket_sweep_age_seconds
          > 3 * durable_streams_bucket_sweep_interval_seconds and durable_streams_bucket_inherited_objects == 0)
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "The bucket sweep{{ with $labels.shard }} of shard {{ . }}{{ end }} is overdue."
          description: >-
            Deleted data stays in the bucket, and erasure may miss its deadline. The leader's log has the errors of the
            task bucket-sweep.
      - alert: DurableStreamsBucketPrefixInherited
        expr: max by (namespace, job, shard) (durable_streams_bucket_inherited_objects) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.shard }}Shard {{ . }}{{ else }}The cluster{{ end }} still needs {{ $value }} objects under an old bucket prefix."
          description: >-
            This is expected after a split, an unsafe recovery or a move, until the sweep has copied them. Do not delete
            the old prefix. Otherwise, look for a running copy of the cluster.
      - alert: DurableStreamsInMemoryMode
        expr: durable_streams_storage_durable == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is running with --in-memory and will lose all data when it exits."
          description: Run it with --data-dir instead.
      - alert: DurableStreamsSubscriptionFailing
        expr: max by (namespace, job, shard) (durable_streams_subscriptions{state="failing"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} subscriptions cannot deliver a wake or process a message."
          description: Find them with `durable-streams sub list`, and the cause with `durable-streams sub show ID`.
      - alert: DurableStreamsSubscriptionSuspended
        expr: max by (namespace, job, shard) (durable_streams_subscriptions{state="suspended"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} subscriptions deliver nothing, because their credential was revoked or lost a scope."
          description: Find them with `durable-streams sub list`, and repeat their create requests with a valid token.
      - alert: DurableStreamsSubscriptionUnclaimed
        expr: max by (namespace, job, shard) (durable_streams_subscription_unclaimed_age_seconds) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A stream of a subscription has waited {{ $value | humanizeDuration }} for a worker.
          description: The workers are stopped, lack access, or have no free slot. Find it with `durable-streams sub list` and `sub show`.
      - alert: DurableStreamsMessagesDeadLettered
        expr: sum by (namespace, job, shard) (increase(durable_streams_subscription_dead_letters_total[1h])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Workers have moved messages to a dead-letter stream in the last hour.
          description: Fix the cause, and then run `durable-streams sub replay ID PATH`.
      - alert: DurableStreamsPostgresSyncDown
        # The `or` branch fires if no connector is up now but one was within the last hour.
        expr: >-
          max by (namespace, job, slot) (durable_streams_postgres_active) == 0
          or (max by (namespace, job, slot) (max_over_time(durable_streams_postgres_active[1h]))
          unless on (namespace, job, slot) durable_streams_postgres_active)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No connector is syncing the replication slot {{ $labels.slot }}."
          description: >-
            Readers see stale rows, and the slot retains WAL on the PostgreSQL server. Check the connector's log and
            `durable-streams postgres status`.
      - alert: DurableStreamsPostgresSyncLagging
        expr: >-
          max by (namespace, job, slot) (durable_streams_postgres_lag_seconds) > 60
          or max by (namespace, job, slot) (durable_streams_postgres_retained_wal_bytes) > 2^30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The replication slot {{ $labels.slot }} lags by more than a minute or retains more than 1 GiB of WAL."
          description: >-
            Retained WAL can fill the disk of the PostgreSQL server. Check `durable-streams postgres status`, and look
            for a slow cluster or a long transaction.
      - alert: DurableStreamsPostgresSyncSuspended
        expr: max by (namespace, job, slot) (durable_streams_postgres_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The connector of the replication slot {{ $labels.slot }} cannot sync a table or a stream."
          description: Its readers see stale rows. The connector's log names the cause, as `sync problem`.
      - alert: DurableStreamsPostgresRowsSkipped
        # The `or` branch fires for rows that a new connector skipped before its first scrape.
        expr: >-
          max by (namespace, job, slot) (increase(durable_streams_postgres_skipped_rows_total[1h]) > 0
          or (durable_streams_postgres_skipped_rows_total > 0
          unless last_over_time(durable_streams_postgres_skipped_rows_total[1h] offset 1h)))
        labels: {severity: warning}
        annotations:
          summary: "The connector of the replication slot {{ $labels.slot }} has skipped rows in the last hour."
          description: Readers lack these rows. The log message `skipping a row` names each row and the reason.
