# Cases for `promtool test rules`. Each covers one way in which metrics can stop arriving.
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
