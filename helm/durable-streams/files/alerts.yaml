# For Prometheus. A release is told by namespace and job; `pod` (or `instance`) tells which node or gateway it is.
groups:
  - name: durable-streams
    rules:
      - alert: DurableStreamsNoLeader
        expr: max by (namespace, job) (durable_streams_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node knows a leader; nothing can be written, or read.
          description: >-
            A majority of the voters is needed. Start those that are down; see /readyz?verbose of those that run. If a majority
            is lost for good, with its disks: durable-streams admin recover --help.
      - alert: DurableStreamsQuorumLost
        # The second half: none is seen at all, and some were within the last hour.
        expr: >-
          count by (namespace, job) (durable_streams_raft_is_voter == 1)
          < floor(max by (namespace, job) (durable_streams_raft_voters) / 2) + 1
          or (max by (namespace, job) (max_over_time(durable_streams_raft_voters[1h]))
          unless on (namespace, job) durable_streams_raft_is_voter == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Fewer voters are seen than a majority needs, or none; nothing can be written.
          description: durable-streams admin status says which are gone. Start them, or replace them by empty ones of their name.
      - alert: DurableStreamsNodeMissing
        expr: >-
          count by (namespace, job) (durable_streams_raft_is_voter == 1)
          < max by (namespace, job) (durable_streams_raft_voters)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A voter is not there, or is not seen by Prometheus.
          description: durable-streams admin status says which.
      - alert: DurableStreamsNotReady
        expr: durable_streams_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is not ready: {{ $labels.check }}."
          description: /readyz?verbose on its ops listener says why, and what to do.
      - alert: DurableStreamsFrequentLeaderChanges
        expr: max by (namespace, job) (increase(durable_streams_raft_leader_changes_total[15m])) > 8
        labels: {severity: warning}
        annotations:
          summary: The lead changes again and again; each time, requests wait for about a second.
          description: Look for nodes that are short of CPU, for disks that sync slowly, for a network that loses packets.
      - alert: DurableStreamsFollowerLagging
        expr: durable_streams_raft_follower_lag_entries > 5000 and durable_streams_raft_follower_active == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} lacks {{ $value }} log entries, and does not catch up."
          description: Its disk or its CPU is too slow for what is written, or the disk is full; durable-streams admin status.
      - alert: DurableStreamsReplicaDivergence
        expr: sum by (namespace, job) (increase(durable_streams_raft_state_hash_mismatches_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: One node shows other streams than another, though both applied the same log.
          description: Which one is wrong, a majority says, and it is replaced. Start the nodes that are missing.
      - alert: DurableStreamsPeerDisconnected
        expr: >-
          durable_streams_peer_connected{stream="raft"} == 0
          and on (namespace, job) (count by (namespace, job) (durable_streams_raft_is_voter == 1)
          == max by (namespace, job) (durable_streams_raft_voters))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} does not reach {{ $labels.peer }}, though all nodes run."
          description: Its log says why, once. A network policy, a name that does not resolve, another address?
      - alert: DurableStreamsPeerRejected
        expr: sum by (namespace, job, reason) (increase(durable_streams_peer_rejected_total[15m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Somebody who is no member speaks to the peer listener: {{ $labels.reason }}."
          description: A node of another cluster, one that was removed, or an old copy of a data directory; the log says who.
      - alert: DurableStreamsSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, pod, instance, le)
          (rate(durable_streams_wal_sync_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One sync in a hundred takes {{ $value | humanizeDuration }} on {{ or $labels.pod $labels.instance }}."
          description: Every append waits for a majority's disks. A node whose disk hangs gives up its lead.
      - alert: DurableStreamsDiskSpaceLow
        expr: durable_streams_disk_free_bytes < 3 * durable_streams_disk_reserve_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize1024 }}B are free on {{ or $labels.pod $labels.instance }}; appends end soon."
          description: Make the volume larger, delete streams, or keep less (prefixes with retain-bytes, retain-age, ttl).
      - alert: DurableStreamsAppendsRejected
        expr: >-
          durable_streams_disk_writes_rejected == 1
          and on (namespace, job, pod, instance) durable_streams_raft_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }}, which leads, is almost full: appends are refused."
          description: Reads and deletes go on. Make the volume larger, or delete streams.
      - alert: DurableStreamsDiskFull
        expr: durable_streams_disk_writes_rejected == 1 or durable_streams_follower_disk_full == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }} is almost full: it may not lead, and takes no more."
          description: With too many like that, appends are refused. Make the volume larger, or delete streams.
      - alert: DurableStreamsHighErrorRate
        expr: >-
          sum by (namespace, job) (rate(durable_streams_http_requests_total{status=~"5.."}[5m]))
          / sum by (namespace, job) (rate(durable_streams_http_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests are answered 5xx."
          description: No leader, no room, or nodes that restart; see the other alerts.
      - alert: DurableStreamsOverloaded
        expr: >-
          sum by (namespace, job) (rate(durable_streams_http_requests_total{status="429"}[5m]))
          / sum by (namespace, job) (rate(durable_streams_http_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests are refused, for more comes than can be done."
          description: More gateways for more readers; more CPU for the node that leads, or faster disks, for more appends.
      - alert: DurableStreamsHighEventLoopLag
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, pod, instance, le)
          (rate(durable_streams_event_loop_lag_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} comes {{ $value | humanizeDuration }} late to what is due."
          description: It is short of CPU (is it throttled?), or does too much. Elections follow.
      - alert: DurableStreamsClockSkew
        expr: durable_streams_wall_clock_untrusted == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ or $labels.pod $labels.instance }} was set forward, and is not believed for now."
          description: Check the machine's time service. No Stream-Expires-At is taken for passed because of it.
      - alert: DurableStreamsCertificateExpiring
        expr: durable_streams_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ or $labels.pod $labels.instance }} (for {{ $labels.listener }}) ends in {{ $value | humanizeDuration }}."
          description: Then nobody connects any more. durable-streams secure DIR --renew makes a new one; no restart is needed.
      - alert: DurableStreamsBackupMissing
        # Told by kube-state-metrics. A release of another name needs that of its CronJob here.
        # One that never succeeded has no time of that.
        expr: >-
          time() - (kube_cronjob_status_last_successful_time{cronjob=~".*durable-streams.*-backup"}
          or kube_cronjob_created{cronjob=~".*durable-streams.*-backup"}) > 2 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cronjob }} has made no backup for {{ $value | humanizeDuration }}."
          description: kubectl logs of its newest job says why. Credentials that have ended, as a rule, or a place that is full.
      - alert: DurableStreamsInMemoryMode
        expr: durable_streams_storage_durable == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} keeps everything in memory (--in-memory): all is lost when it ends."
          description: Start it with --data-dir.
