{{- /* Maintenance takes one manager and one node at a time. A pod that does not work holds up no maintenance. */}}
{{- range list "manager" "node" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "shadowq.metadata" (list $ .) | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "shadowq.selector" (list $ .) | nindent 6 }}
{{- end }}
