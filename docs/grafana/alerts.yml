# Prometheus alert rules. The metrics come from `flashblocks metrics --serve` (the job `flashblocks`), or from the
# components themselves (`flashblocks-components`). docs/runbooks/alerts.md says what to do about each.
groups:
  - name: flashblocks
    interval: 5s  # Prometheus's default of a minute would miss a short outage
    rules:
      - alert: NotOneLeader
        expr: sum(flashblocks_conductor_publishing) != 1 or absent(flashblocks_conductor_publishing) * 0
        for: 10s
        annotations:
          summary: "{{ $value }} conductors are publishing to the public stream; expected exactly one"
      - alert: FollowerEmits
        expr: flashblocks_conductor_publishing > flashblocks_conductor_leader
        for: 2s
        annotations:
          summary: "{{ $labels.name }} is publishing but is not the leader; the proxies drop its flashblocks"
      - alert: StreamStale
        expr: flashblocks_stream_age_seconds > 2
        for: 2s
        annotations:
          summary: "{{ $labels.name }} has received no flashblock for {{ $value }} s; its `pending` block is stale"
      - alert: TransactionsWaiting
        # While newer transactions are included, one that the builder passes over stops counting within 10 s.
        expr: ingress_backlog_wait_seconds > 12
        annotations:
          summary: "{{ $labels.name }}: an executable transaction has waited for {{ $value }} s, and no newer one was included"
      - alert: Divergence
        expr: flashblocks_divergence_total > 0
        annotations:
          summary: "{{ $labels.name }}: a block was sealed with different content than was streamed"
      - alert: PreconfirmationsLost
        expr: flashblocks_preconfirmations_lost_total > 0
        annotations:
          summary: "{{ $labels.name }}: {{ $value }} preconfirmed transactions are missing from the sealed block"
      - alert: Equivocation
        expr: websocket_proxy_stream_equivocations > 0
        annotations:
          summary: "{{ $labels.name }} received two different flashblocks with the same block number and index"
      - alert: NoStandby
        expr: sum(flashblocks_conductor_can_lead unless flashblocks_conductor_leader == 1) == 0
        for: 15s
        annotations:
          summary: "no follower can take over as leader"
      - alert: FollowerBehind
        # Compares the heads of each group's conductor, op-node and execution clients with the committed head of 30 s
        # ago, because a number of blocks depends on the block time. Unlike `offset`, the minimum follows a rewind
        # immediately.
        expr: min by (name) (flashblocks_ledger_head or op_node_unsafe_head or chain_head_block) < scalar(max(min_over_time(flashblocks_ledger_head[30s])))
        for: 30s
        annotations:
          summary: "{{ $labels.name }} is about 30 s or more behind and cannot take over as leader"
      - alert: ClockOffset
        expr: flashblocks_clock_offset_seconds > 0.5 or flashblocks_clock_offset_seconds < -0.5
        for: 15s
        annotations:
          summary: "the clock of {{ $labels.name }} on {{ $labels.host }} is {{ $value }} s off the majority's; beyond 3 s, that group does not lead"
      - alert: ComponentDown
        expr: flashblocks_scrape_up == 0 or up{job="flashblocks-components"} == 0
        for: 15s
        annotations:
          summary: "{{ $labels.component }} of {{ $labels.name }} is not responding"
      - alert: MetricsGone
        expr: up{job="flashblocks"} == 0 or absent(up{job=~"flashblocks|flashblocks-components"})
        for: 15s
        annotations:
          summary: "no cluster metrics: `flashblocks metrics --serve` is not responding or is not a scrape target"
