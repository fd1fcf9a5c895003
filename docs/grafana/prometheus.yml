# Enable one of the first two jobs: a single endpoint for the whole cluster, or one target per component.
# Both need `flashblocks metrics --serve 127.0.0.1:9464`. In a multi-host cluster, run it on the head or an edge host;
# it collects from all hosts.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: flashblocks
    honor_labels: true
    static_configs:
      - targets: ["127.0.0.1:9464"]
#  - job_name: flashblocks-components   # includes exemplars; the alert rules rely on this job name
#    http_sd_configs:
#      - url: http://127.0.0.1:9464/targets
#  - job_name: flashblocks-hosts        # multi-host: CPU, memory and disk per host (Debian: prometheus-node-exporter)
#    static_configs:
#      - targets: ["192.0.2.11:9100", "192.0.2.12:9100", "192.0.2.13:9100", "192.0.2.14:9100", "192.0.2.15:9100"]
#        labels: {host_kind: sequencer}
#      - targets: ["192.0.2.31:9100"]
#        labels: {host_kind: edge}
#      - targets: ["192.0.2.10:9100"]
#        labels: {host_kind: head}
#  - job_name: flashblocks-ray          # multi-host: Ray's own metrics, from every host
#    static_configs:
#      - targets: ["192.0.2.10:6385", "192.0.2.11:6385", "192.0.2.31:6385"]  # and the remaining hosts
