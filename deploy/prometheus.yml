# Scrapes deploy/kuberay/metrics.yaml. For a Prometheus in another namespace, write trilogue-metrics.NAMESPACE:9464.
scrape_configs:
  - job_name: trilogue
    scrape_interval: 15s
    static_configs: [{targets: ["trilogue-metrics:9464"]}]
