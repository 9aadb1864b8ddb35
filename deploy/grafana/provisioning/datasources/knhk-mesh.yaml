apiVersion: 1
datasources:
  - name: knhk-mesh
    type: prometheus
    access: proxy
    url: http://127.0.0.1:9091
    jsonData:
      # Grafana derives the window of rates from this. With a collector, use metrics_interval_sec.
      timeInterval: 10s
