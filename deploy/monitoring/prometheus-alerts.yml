# Alerts for Prometheus. Add this file to `rule_files` in prometheus.yml. docs/operating/runbook.md
# has an entry for each alert, with the next command to run.
#
# Each node knows the whole cluster. Most rules take the maximum over the nodes, because a partitioned node
# may report stale values. Every rule keeps the label `cluster`, so that one cluster cannot mask another.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNoQuorum
        expr: max by (cluster) (holdfast_has_quorum) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: The cluster {{ $labels.cluster }} has no quorum. It serves no client.
          runbook: docs/operating/runbook.md#holdfastnoquorum

      - alert: HoldfastNotMeasured
        expr: >-
          group by (cluster) (last_over_time(holdfast_build_info[1d]))
          unless group by (cluster) (holdfast_build_info)
          or absent_over_time(holdfast_build_info[1d])
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Prometheus gets no metrics from any node of the Holdfast cluster {{ $labels.cluster }}.
          runbook: docs/operating/runbook.md#holdfastnotmeasured

      - alert: HoldfastNodeUnreachable
        expr: max by (cluster, node) (holdfast_peer_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node }} is unreachable. One more failure may stop the cluster.
          runbook: docs/operating/runbook.md#holdfastnodeunreachable

      - alert: HoldfastUnprotected
        expr: max by (cluster) (holdfast_condition{condition="would-fail"}) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The failure of one more node would cost handles. `holdfast status` says why.
          runbook: docs/operating/runbook.md#holdfastunprotected

      - alert: HoldfastNodeNotReady
        expr: holdfast_ready == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The node {{ $labels.instance }} cannot serve clients.
          runbook: docs/operating/runbook.md#holdfastnodenotready

      - alert: HoldfastNoNodeServes
        expr: max by (cluster) (holdfast_serving) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No node of the cluster {{ $labels.cluster }} serves clients.
          runbook: docs/operating/runbook.md#holdfastnonodeserves

      - alert: HoldfastClientsNotServed
        expr: >-
          max by (cluster) (holdfast_condition{condition=~"failing-over|partly-serving|not-serving"}
          and ignoring (condition) holdfast_has_quorum == 1) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Clients of the cluster {{ $labels.cluster }} wait for a failover, or cannot use a share.
          runbook: docs/operating/runbook.md#holdfastclientsnotserved

      - alert: HoldfastNeedsAttention
        expr: max by (cluster, id) (holdfast_finding) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "`holdfast status` has the warning {{ $labels.id }}."
          runbook: docs/operating/runbook.md#holdfastneedsattention

      - alert: HoldfastFailover
        expr: max by (cluster, cause) (increase(holdfast_failovers_total{cause!~"drained|unhealthy"}[5m])) > 0
        labels: { severity: info }
        annotations:
          summary: An SMB service was declared down ({{ $labels.cause }}). Its handles moved to others.
          runbook: docs/operating/runbook.md#holdfastfailover

      - alert: HoldfastHandlesLost
        expr: max by (cluster) (increase(holdfast_lost_opens_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Clients have asked for their handles after a failover, and were refused.
          runbook: docs/operating/runbook.md#holdfasthandleslost

      - alert: HoldfastFenced
        # The second condition covers a sidecar that was down for so long that the ten-minute range has no
        # sample from before the self-fence.
        expr: >-
          increase(holdfast_fenced_total[10m]) > 0
          or holdfast_fenced_total > last_over_time(holdfast_fenced_total[7d] offset 10m)
        labels: { severity: warning }
        annotations:
          summary: The smbd of {{ $labels.instance }} was fenced.
          runbook: docs/operating/runbook.md#holdfastfenced

      - alert: HoldfastContradiction
        expr: max by (cluster) (increase(holdfast_contradictions_total[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: SMB servers have granted conflicting opens (split brain). Two clients may change one file.
          runbook: docs/operating/runbook.md#holdfastcontradiction

      - alert: HoldfastConflictsRefused
        expr: max by (cluster) (increase(holdfast_conflicts_refused_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Opens are not protected because another node has the same file open.
          runbook: docs/operating/runbook.md#holdfastconflictsrefused

      - alert: HoldfastLeaderUnstable
        expr: max by (cluster) (increase(holdfast_leader_changes_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: The cluster has changed its leader {{ $value | printf "%.0f" }} times within 15 minutes.
          runbook: docs/operating/runbook.md#holdfastleaderunstable

      - alert: HoldfastNodeBehind
        expr: >-
          max by (cluster) (holdfast_log_applied_index)
          - on (cluster) group_right () holdfast_log_applied_index > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} is {{ $value }} log entries behind the others.
          runbook: docs/operating/runbook.md#holdfastnodebehind

      - alert: HoldfastCertificateExpires
        expr: holdfast_certificate_remaining_seconds < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/operating/runbook.md#holdfastcertificateexpires

      - alert: HoldfastOpensNotProtected
        expr: increase(holdfast_degraded_opens_total[10m]) > 0 or holdfast_unprotected_opens > 0
        labels: { severity: warning }
        annotations:
          summary: Some opens on {{ $labels.instance }} are not protected.
          runbook: docs/operating/runbook.md#holdfastopensnotprotected

      - alert: HoldfastDiskFull
        expr: holdfast_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The data directory of {{ $labels.instance }} has no space for new opens.
          runbook: docs/operating/runbook.md#holdfastdiskfull

      - alert: HoldfastSlowDisk
        expr: histogram_quantile(0.99, rate(holdfast_log_sync_seconds_bucket[10m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The p99 log sync latency is above 50 ms on {{ $labels.instance }}.
          runbook: docs/operating/runbook.md#holdfastslowdisk

      - alert: HoldfastStalled
        expr: holdfast_log_sync_pending_seconds > 10 or (holdfast_canary_pending_seconds > 10 and holdfast_has_quorum == 1)
        labels: { severity: critical }
        annotations:
          summary: A commit or a log sync hangs on {{ $labels.instance }}.
          runbook: docs/operating/runbook.md#holdfaststalled

      - alert: HoldfastSlowOpens
        expr: histogram_quantile(0.99, rate(holdfast_commit_seconds_bucket[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The p99 commit latency is above 100 ms on {{ $labels.instance }}.
          runbook: docs/operating/runbook.md#holdfastslowopens
