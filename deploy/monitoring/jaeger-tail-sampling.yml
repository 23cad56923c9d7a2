# An example for Jaeger 2: it keeps traces with errors, slow sends, and one in a hundred of the others, in memory.
# What ShadowQ needs for that: docs/tracing.md#tail-sampling
receivers:
  otlp:
    protocols:
      http: {endpoint: '0.0.0.0:4318'}

processors:
  tail_sampling:
    # a long poll takes 20 s, and a span without an answer ends after 15 s
    decision_wait: 30s
    num_traces: 200000
    # a message may be delivered long after the decision
    decision_cache: {sampled_cache_size: 1000000, non_sampled_cache_size: 1000000}
    policies:
      - {name: errors, type: status_code, status_code: {status_codes: [ERROR]}}
      # The policy "latency" would measure the whole trace, with the time for which a message waits.
      - name: slow-sends
        type: ottl_condition
        ottl_condition:
          error_mode: ignore
          span: ['IsMatch(name, "^SendMessage") and end_time - start_time > Duration("500ms")']
      - {name: others, type: probabilistic, probabilistic: {sampling_percentage: 1}}

exporters:
  jaeger_storage_exporter: {trace_storage: recent}

extensions:
  jaeger_storage:
    backends:
      recent: {memory: {max_traces: 50000}}
  jaeger_query:
    storage: {traces: recent}

service:
  extensions: [jaeger_storage, jaeger_query]
  pipelines:
    traces: {receivers: [otlp], processors: [tail_sampling], exporters: [jaeger_storage_exporter]}
