# Prometheus alert rules. See docs/metrics.md for all metrics.
groups:
  - name: pgleap
    rules:
      - alert: PgleapNeedsAttention
        expr: pgleap_operation_needs_attention == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The operation of cluster {{ $labels.cluster }} needs attention"
          description: "For the cause and the next command, run: pgleap status {{ $labels.cluster }}"
      - alert: PgleapDiskFills
        expr: pgleap_wal_disk_full_seconds < 4 * 3600
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The disk of node {{ $labels.node }} (cluster {{ $labels.cluster }}) will be full in {{ $value | humanizeDuration }}"
          description: "The operation's replication slots retain WAL on this disk. Run: pgleap status {{ $labels.cluster }}"
      - alert: PgleapFollowsLate
        expr: pgleap_node_lag_seconds > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} of cluster {{ $labels.cluster }} is {{ $value | humanizeDuration }} behind"
          description: "A switchover is not possible until it catches up. Run: pgleap status {{ $labels.cluster }}"
      - alert: PgleapRowsDiffer
        expr: pgleap_comparison_differing_tables > 0
        labels: {severity: page}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has tables that differ between the old and the new cluster: {{ $value }}"
          description: "To list the differing rows, run: pgleap evidence {{ $labels.cluster }}"
      - alert: PgleapStrayWrites
        expr: pgleap_node_has_strays == 1
        labels: {severity: page}
        annotations:
          summary: "Local writes were detected on subscriber node {{ $labels.node }} of cluster {{ $labels.cluster }}"
          description: "These rows are missing on the publisher. Run: pgleap status {{ $labels.cluster }}"
      - alert: PgleapNobodyLeads
        expr: sum(pgleap_raft_is_leader) < 1 or absent(pgleap_raft_is_leader)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The pgleap coordinators have no Raft leader"
          description: "Operations cannot progress, but clients are still served. Run: pgleap members"
      - alert: PgleapOperationsNotReported
        expr: pgleap_coordinator_reports_operations == 0 and pgleap_raft_is_leader == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The Raft leader, coordinator {{ $labels.member }}, cannot report the state of operations"
          description: "No alert about an operation can fire. Run: pgleap status"
      - alert: PgleapCertificateEnds
        expr: pgleap_coordinator_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of coordinator {{ $labels.member }} expires in {{ $value | humanizeDuration }}"
          description: "Renew it with pgleap pki issue; no restart is needed"
      - alert: PgleapAgentCertificateEnds
        expr: pgleap_agent_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the agent on {{ $labels.host }} expires in {{ $value | humanizeDuration }}"
          description: "Renew it with pgleap pki issue; no restart is needed"
