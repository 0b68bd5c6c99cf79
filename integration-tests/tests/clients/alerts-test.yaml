# Input for `promtool test rules`. The clock starts at 0, and a day has 86400 seconds.
rule_files: [../../../deploy/prometheus/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'gateway_certificate_start_timestamp_seconds{secret="3-of-6-days"}', values: -259200+0x70}
      - {series: 'gateway_certificate_end_timestamp_seconds{secret="3-of-6-days"}', values: 259200+0x70}
      - {series: 'gateway_certificate_start_timestamp_seconds{secret="1-of-6-days"}', values: -432000+0x70}
      - {series: 'gateway_certificate_end_timestamp_seconds{secret="1-of-6-days"}', values: 86400+0x70}
      - {series: 'gateway_certificate_start_timestamp_seconds{secret="20-of-120-days"}', values: -8640000+0x70}
      - {series: 'gateway_certificate_end_timestamp_seconds{secret="20-of-120-days"}', values: 1728000+0x70}
      - {series: 'gateway_certificate_end_timestamp_seconds{secret="older-gateway"}', values: 864000+0x70}
    promql_expr_test:
      - expr: count by (secret) (ALERTS{alertname="KeelsonHostCertificateEnds", alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{secret="1-of-6-days"}', value: 1}
          - {labels: '{secret="older-gateway"}', value: 1}
