# Cases for `promtool test rules`. They cover metrics that stop arriving, and followers that lag.
rule_files: [../../docs/grafana/alerts.yml]
evaluation_interval: 5s
tests:
  - interval: 5s
    name: aggregated endpoint; one component dies
    input_series:
      - {series: 'up{job="flashblocks"}', values: "1x20"}
      - {series: 'flashblocks_scrape_up{component="builder",name="sequencer-1"}', values: "1x4 0x16"}
      - {series: 'flashblocks_conductor_publishing{name="sequencer-0"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 1m
        alertname: ComponentDown
        exp_alerts:
          - exp_labels: {component: builder, name: sequencer-1}
            exp_annotations: {summary: builder of sequencer-1 is not responding}
      - {eval_time: 1m, alertname: MetricsGone, exp_alerts: []}
      - {eval_time: 1m, alertname: NotOneLeader, exp_alerts: []}
  - interval: 5s
    name: per-component scraping; one component dies
    input_series:
      - {series: 'up{job="flashblocks-components",component="builder",name="sequencer-1"}', values: "1x4 0x16"}
      - {series: 'up{job="flashblocks-components",component="builder",name="sequencer-0"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 1m
        alertname: ComponentDown
        exp_alerts:
          - exp_labels: {job: flashblocks-components, component: builder, name: sequencer-1}
            exp_annotations: {summary: builder of sequencer-1 is not responding}
      - {eval_time: 1m, alertname: MetricsGone, exp_alerts: []}
  - interval: 5s
    name: the aggregated endpoint dies and its series go stale
    input_series:
      - {series: 'up{job="flashblocks"}', values: "1x4 0x16"}
      - {series: 'flashblocks_conductor_publishing{name="sequencer-0"}', values: "1x4 stale"}
    alert_rule_test:
      - eval_time: 1m
        alertname: MetricsGone
        exp_alerts:
          - exp_labels: {job: flashblocks}
            exp_annotations:
              summary: "no cluster metrics: `flashblocks metrics --serve` is not responding or is not a scrape target"
      - eval_time: 1m
        alertname: NotOneLeader
        exp_alerts:
          - exp_annotations: {summary: 0 conductors are publishing to the public stream; expected exactly one}
  - interval: 5s
    name: 200 ms blocks; one follower is scraped two seconds earlier, another is stuck
    input_series:
      - {series: 'flashblocks_ledger_head{name="sequencer-0"}', values: "1000+25x30"}
      - {series: 'flashblocks_ledger_head{name="sequencer-1"}', values: "990+25x30"}
      - {series: 'flashblocks_ledger_head{name="sequencer-2"}', values: "1000+25x8 1200x21"}
    alert_rule_test:
      - {eval_time: 1m, alertname: FollowerBehind, exp_alerts: []}
      - eval_time: 2m
        alertname: FollowerBehind
        exp_alerts:
          - exp_labels: {name: sequencer-2}
            exp_annotations: {summary: sequencer-2 is about 30 s or more behind and cannot take over as leader}
  - interval: 5s
    name: every conductor has the head, but one group's fallback EL is far behind and another group's builder is stuck
    input_series:
      - {series: 'flashblocks_ledger_head{name="sequencer-0",component="conductor"}', values: "2000+25x30"}
      - {series: 'flashblocks_ledger_head{name="sequencer-1",component="conductor"}', values: "2000+25x30"}
      - {series: 'flashblocks_ledger_head{name="sequencer-2",component="conductor"}', values: "2000+25x30"}
      - {series: 'chain_head_block{name="sequencer-0",component="builder"}', values: "1995+25x30"}
      - {series: 'chain_head_block{name="sequencer-1",component="builder"}', values: "1995+25x30"}
      - {series: 'chain_head_block{name="sequencer-1",component="fallback-el"}', values: "142+60x30"}
      - {series: 'op_node_unsafe_head{name="sequencer-1",component="op-node"}', values: "142+60x30"}
      - {series: 'chain_head_block{name="sequencer-2",component="builder"}', values: "2000x30"}
    alert_rule_test:
      - eval_time: 2m
        alertname: FollowerBehind
        exp_alerts:
          - exp_labels: {name: sequencer-1}
            exp_annotations: {summary: sequencer-1 is about 30 s or more behind and cannot take over as leader}
          - exp_labels: {name: sequencer-2}
            exp_annotations: {summary: sequencer-2 is about 30 s or more behind and cannot take over as leader}
  - interval: 5s
    name: a rewind, which one follower reports a scrape later, leaves nobody behind
    input_series:
      - {series: 'flashblocks_ledger_head{name="sequencer-0"}', values: "1000+25x11 100+25x18"}
      - {series: 'flashblocks_ledger_head{name="sequencer-1"}', values: "1000+25x11 1275 125+25x17"}
    alert_rule_test:
      - {eval_time: 90s, alertname: FollowerBehind, exp_alerts: []}
      - {eval_time: 2m, alertname: FollowerBehind, exp_alerts: []}
  - interval: 5s
    name: one clock is set back five minutes, and another is off by a few milliseconds
    input_series:
      - {series: 'flashblocks_clock_offset_seconds{name="sequencer-0",host="192.0.2.11"}', values: "0x5 -300x10"}
      - {series: 'flashblocks_clock_offset_seconds{name="sequencer-1",host="192.0.2.12"}', values: "0.02x16"}
    alert_rule_test:
      - {eval_time: 25s, alertname: ClockOffset, exp_alerts: []}
      - eval_time: 1m
        alertname: ClockOffset
        exp_alerts:
          - exp_labels: {name: sequencer-0, host: 192.0.2.11}
            exp_annotations:
              summary: the clock of sequencer-0 on 192.0.2.11 is -300 s off the majority's; beyond 3 s, that group does not lead
  - interval: 5s
    name: one follower restarts, and later both are paused
    input_series:
      - {series: 'flashblocks_conductor_leader{name="sequencer-0"}', values: "1x20"}
      - {series: 'flashblocks_conductor_leader{name="sequencer-1"}', values: "0x20"}
      - {series: 'flashblocks_conductor_leader{name="sequencer-2"}', values: "0x20"}
      - {series: 'flashblocks_conductor_can_lead{name="sequencer-0"}', values: "1x20"}
      - {series: 'flashblocks_conductor_can_lead{name="sequencer-1"}', values: "0x20"}
      - {series: 'flashblocks_conductor_can_lead{name="sequencer-2"}', values: "1x11 0x8"}
    alert_rule_test:
      - {eval_time: 55s, alertname: NoStandby, exp_alerts: []}
      - eval_time: 80s
        alertname: NoStandby
        exp_alerts:
          - exp_annotations: {summary: no follower can take over as leader}
  - interval: 5s
    name: a single group has no followers
    input_series:
      - {series: 'flashblocks_conductor_leader{name="sequencer-0"}', values: "1x20"}
      - {series: 'flashblocks_conductor_can_lead{name="sequencer-0"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 1m, alertname: NoStandby, exp_alerts: []}
  - interval: 5s
    name: a congested chain passes transactions over, and later includes none
    input_series:
      - {series: 'ingress_backlog_wait_seconds{name="ingress-0"}', values: "0 4 9 10 3 8 13 18"}
    alert_rule_test:
      - {eval_time: 15s, alertname: TransactionsWaiting, exp_alerts: []}
      - eval_time: 30s
        alertname: TransactionsWaiting
        exp_alerts:
          - exp_labels: {name: ingress-0}
            exp_annotations:
              summary: "ingress-0: an executable transaction has waited for 13 s, and no newer one was included"
