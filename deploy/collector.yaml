# An OpenTelemetry Collector (otelcol-contrib) for one machine or region. See docs/OBSERVABILITY.md.
receivers:
  otlp:
    protocols:
      grpc:
        # Nodes send without TLS. For those of other machines, use an address in a private network.
        endpoint: 127.0.0.1:4317

processors:
  memory_limiter:
    check_interval: 1s
    limit_mib: 512
  batch: {}

exporters:
  prometheus:
    endpoint: 127.0.0.1:8889
    # This turns the region of the resource into the label mesh_region.
    resource_to_telemetry_conversion:
      enabled: true
  # Jaeger, Tempo or another store of traces that accepts OTLP.
  otlp/traces:
    endpoint: ${env:TRACES_ENDPOINT}
    tls:
      insecure: true
  # Events go to the log of the collector.
  debug:
    verbosity: normal

service:
  pipelines:
    metrics:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [prometheus]
    traces:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [otlp/traces]
    logs:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [debug]
