{{- /* A snapshot of a whole volume is what a node finds after a power failure, so the node need not stop for it. */}}
{{- if .Values.backups.enabled }}
apiVersion: snapscheduler.backube/v1
kind: SnapshotSchedule
metadata: {{- include "shadowq.metadata" (list . "backup") | nindent 2 }}
spec:
  schedule: {{ quote .Values.backups.schedule }}
  retention: {maxCount: {{ .Values.backups.kept }}}
  claimSelector:
    matchLabels: {{- include "shadowq.selector" (list . "node") | nindent 6 }}
  {{- with .Values.backups.snapshotClassName }}
  snapshotTemplate: {snapshotClassName: {{ quote . }}}
  {{- end }}
{{- end }}
