global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [alerts.yml]
alerting: {alertmanagers: [{static_configs: [{targets: ["127.0.0.1:9093"]}]}]}
scrape_configs:
  - job_name: shadowq
    scheme: https
    tls_config: {ca_file: ca.crt, cert_file: prometheus.crt, key_file: prometheus.key}
    static_configs: $targets
