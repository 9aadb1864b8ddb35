# An OpenTelemetry Collector (otelcol-contrib 0.120 or newer) for one machine or region. See
# docs/OBSERVABILITY.md. It needs no cloud as it is. On AWS, add the exporters that the comments of
# the pipelines name.
receivers:
  otlp:
    protocols:
      # For the nodes of other machines, use another address, and add to each protocol:
      #   tls: {cert_file: server.crt, key_file: server.key, client_ca_file: ca.crt}
      grpc:
        endpoint: 127.0.0.1:4317
      http:
        endpoint: 127.0.0.1:4318

processors:
  memory_limiter:
    check_interval: 1s
    limit_mib: 512
  # awsemf turns every cumulative sum into a delta, so a steady mesh.nodes would show as 0.
  # Prometheus takes these sums as gauges anyway.
  transform/gauges:
    metric_statements:
      - convert_sum_to_gauge() where metric.type == METRIC_DATA_TYPE_SUM and metric.is_monotonic == false
  batch: {}

exporters:
  prometheus:
    endpoint: 127.0.0.1:8889
    # This turns the region of the resource into the label mesh_region.
    resource_to_telemetry_conversion:
      enabled: true
  # Jaeger, or another store of traces that accepts OTLP.
  otlp/jaeger:
    endpoint: ${env:TRACES_ENDPOINT}
    tls:
      insecure: true
  # Events go to the log of the collector.
  debug:
    verbosity: normal

  # AWS X-Ray. This exporter and the next three find their credentials as every AWS program does.
  awsxray:
    region: ${env:AWS_REGION:-us-east-1}
    indexed_attributes: [mesh.node.id, mesh.task.queue]
  # CloudWatch metrics. Each series has a price, so only these become metrics.
  awsemf:
    region: ${env:AWS_REGION:-us-east-1}
    namespace: knhk-mesh
    log_group_name: /knhk-mesh/metrics
    dimension_rollup_option: NoDimensionRollup
    resource_to_telemetry_conversion:
      enabled: true
    metric_declarations:
      - dimensions: [[mesh.region]]
        metric_name_selectors: ['^mesh\.(nodes|health\..*|write\..*|hierarchy\.agents|file\.usage)$']
      - dimensions: [[mesh.task.queue, mesh.task.state]]
        metric_name_selectors: ['^mesh\.task\.count$']
  # CloudWatch Logs, for the events.
  awscloudwatchlogs:
    region: ${env:AWS_REGION:-us-east-1}
    log_group_name: /knhk-mesh/events
    log_stream_name: events
  # An archive in S3.
  awss3:
    s3uploader:
      region: ${env:AWS_REGION:-us-east-1}
      s3_bucket: ${env:ARCHIVE_BUCKET:-knhk-mesh-telemetry}
      s3_prefix: knhk-mesh
      compression: gzip
    marshaler: otlp_json

service:
  pipelines:
    metrics:
      receivers: [otlp]
      processors: [memory_limiter, transform/gauges, batch]
      exporters: [prometheus] # on AWS: awsemf, awss3
    traces:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [otlp/jaeger] # on AWS: awsxray, awss3
    logs:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [debug] # on AWS: awscloudwatchlogs, awss3
