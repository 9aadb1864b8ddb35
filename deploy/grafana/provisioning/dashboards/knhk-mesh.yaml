apiVersion: 1
providers:
  - name: knhk-mesh
    folder: knhk-mesh
    type: file
    options:
      path: /etc/grafana/dashboards
