# Scrapes every daemon of a cluster. It needs three files that `keelson pki init` makes, ca.crt and prometheus.{crt,key}, and the machines' addresses in
# control-planes.yaml and nodes.yaml (samples lie beside this file); both are read again when they change.
# Debian's Prometheus is built without Kubernetes discovery. One that has it can take kubernetes_sd_configs with `role: node` in place of
# file_sd_configs; rbac.yaml permits it that.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  - job_name: kube-apiserver
    scheme: https
    tls_config: &tls
      ca_file: /etc/prometheus/keelson/ca.crt
      cert_file: /etc/prometheus/keelson/prometheus.crt
      key_file: /etc/prometheus/keelson/prometheus.key
    file_sd_configs: &control_planes
      - files: [control-planes.yaml]
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:6443
        target_label: __address__

  - job_name: kube-controller-manager
    scheme: https
    tls_config: *tls
    file_sd_configs: *control_planes
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:10257
        target_label: __address__

  - job_name: kube-scheduler
    scheme: https
    tls_config: *tls
    file_sd_configs: *control_planes
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:10259
        target_label: __address__

  - job_name: kubelet
    scheme: https
    tls_config: *tls
    file_sd_configs: &nodes
      - files: [nodes.yaml]
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:10250
        target_label: __address__

  # What containers use, under the name that kubernetes-mixin's rules and dashboards look for.
  - job_name: cadvisor
    scheme: https
    metrics_path: /metrics/cadvisor
    tls_config: *tls
    file_sd_configs: *nodes
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:10250
        target_label: __address__

  - job_name: kube-proxy
    scheme: https
    tls_config: *tls
    file_sd_configs: *nodes
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:10249
        target_label: __address__

  - job_name: keelson-gateway
    scheme: https
    tls_config: *tls
    file_sd_configs: *nodes
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:10254
        target_label: __address__

  - job_name: keelson-agent
    scheme: https
    tls_config: *tls
    file_sd_configs: *nodes
    relabel_configs:
      - source_labels: [__address__]
        replacement: $1:10261
        target_label: __address__
