# Alerts for Prometheus. Add this file to `rule_files` in prometheus.yml. docs/operating/runbook.md
# has an entry for each alert, with the next command to run.
#
# Each node knows the whole cluster. Most rules take the maximum over the nodes, because a partitioned node
# may report stale values.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNoQuorum
        expr: max(holdfast_has_quorum) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: The Holdfast cluster has no quorum. Clients cannot open files durably.
          runbook: docs/operating/runbook.md#holdfastnoquorum

      - alert: HoldfastNotMeasured
        expr: absent(holdfast_build_info)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Prometheus gets no metrics from any Holdfast node.
          runbook: docs/operating/runbook.md#holdfastnotmeasured

      - alert: HoldfastNodeUnreachable
        expr: max by (node) (holdfast_peer_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node }} is unreachable. One more failure may stop the cluster.
          runbook: docs/operating/runbook.md#holdfastnodeunreachable

      - alert: HoldfastUnprotected
        expr: min(holdfast_failure_tolerance) == 0 and max(holdfast_observing) == 0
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

      - alert: HoldfastNoSmbService
        expr: max(holdfast_smb_service_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No node has a running SMB service.
          runbook: docs/operating/runbook.md#holdfastnosmbservice

      - alert: HoldfastNeedsAttention
        expr: max(holdfast_warnings) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "`holdfast status` has {{ $value }} warnings."
          runbook: docs/operating/runbook.md#holdfastneedsattention

      - alert: HoldfastFailover
        expr: max by (cause) (increase(holdfast_failovers_total{cause!="drained"}[5m])) > 0
        labels: { severity: info }
        annotations:
          summary: An SMB service was declared down ({{ $labels.cause }}). Its handles moved to others.
          runbook: docs/operating/runbook.md#holdfastfailover

      - alert: HoldfastHandlesLost
        expr: max by (result) (increase(holdfast_failover_opens_total{result=~"expired|purged|refused"}[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Handles were lost in a failover ({{ $labels.result }}).
          runbook: docs/operating/runbook.md#holdfasthandleslost

      - alert: HoldfastFenced
        expr: increase(holdfast_fenced_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: The smbd of {{ $labels.instance }} was fenced.
          runbook: docs/operating/runbook.md#holdfastfenced

      - alert: HoldfastContradiction
        expr: max(increase(holdfast_contradictions_total[10m])) > 0
        labels: { severity: critical }
        annotations:
          summary: SMB servers have granted conflicting opens (split brain). Two clients may change one file.
          runbook: docs/operating/runbook.md#holdfastcontradiction

      - alert: HoldfastConflictsRefused
        expr: max(increase(holdfast_conflicts_refused_total[10m])) > 0
        labels: { severity: warning }
        annotations:
          summary: Opens were refused because another node has the same file open.
          runbook: docs/operating/runbook.md#holdfastconflictsrefused

      - alert: HoldfastLeaderUnstable
        expr: max(increase(holdfast_leader_changes_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: The cluster has changed its leader {{ $value | printf "%.0f" }} times within 15 minutes.
          runbook: docs/operating/runbook.md#holdfastleaderunstable

      - alert: HoldfastNodeBehind
        expr: scalar(max(holdfast_log_applied_index)) - holdfast_log_applied_index > 10000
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
