{{- /* The alerts and dashboards of deploy/monitoring need the labels job="shadowq" and region. */}}
{{- $monitor := .Values.prometheus.serviceMonitor }}
{{- if $monitor.enabled }}
{{- range list "manager" "node" }}
{{- $this := list $ . }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "shadowq.metadata" $this | nindent 2 }}
  {{- with $monitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "shadowq.selector" $this | nindent 6 }}
  endpoints:
    - port: link
      interval: {{ $monitor.interval }}
      relabelings:
        - {action: replace, targetLabel: region, replacement: {{ quote $.Values.region }}}
      {{- with $.Values.links.tlsSecret }}
      scheme: https
      tlsConfig:
        serverName: {{ include "shadowq.domain" (list $ "manager") }}
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
        cert: {secret: {name: {{ quote . }}, key: tls.crt}}
        keySecret: {name: {{ quote . }}, key: tls.key}
      {{- end }}
{{- end }}
{{- end }}
