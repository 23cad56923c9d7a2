{{- /* A node keeps its name and its store. No two nodes of a region hold the same shard, so none waits for another. */}}
{{- $this := list . "node" }}
{{- $values := .Values.nodes }}
{{- $secrets := dict "links" .Values.links.tlsSecret "postgres" $values.postgres.secret "node-key" $values.keySecret }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "shadowq.metadata" $this | nindent 2 }}
spec:
  {{- include "shadowq.replicas" (append $this "StatefulSet") | nindent 2 }}
  serviceName: {{ include "shadowq.name" . }}-node
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {{- include "shadowq.selector" $this | nindent 6 }}
  template:
    metadata:
      labels: {{- include "shadowq.podLabels" $this | nindent 8 }}
      annotations: {{ toJson $values.podAnnotations }}
    spec:
      {{- include "shadowq.pod" (list . $values) | nindent 6 }}
      {{- include "shadowq.spread" $this | nindent 6 }}
      terminationGracePeriodSeconds: 90
      {{- with $values.postgres.move }}
      # It finishes a move that was interrupted, and does nothing after one that was finished.
      initContainers:
        - name: move-store
          {{- include "shadowq.container" $ | nindent 10 }}
          args:
            {{- include "shadowq.nodeCommand" $ | nindent 12 }}
            {{- include "shadowq.storeOptions" $values.postgres | indent 12 }}
            {{- include "shadowq.settings" $values.settings | indent 12 }}
            - --move-store={{ . }}
          {{- include "shadowq.nodeSurroundings" (list $ $secrets) | nindent 10 }}
      {{- end }}
      containers:
        - name: node
          {{- include "shadowq.container" . | nindent 10 }}
          args:
            {{- include "shadowq.nodeCommand" . | nindent 12 }}
            - --listen=0.0.0.0:7600
            - --health-listen=0.0.0.0:9425
            {{- if eq .Values.links.advertise "ip" }}
            - --advertise=$(POD_IP):7600
            {{- else }}
            - --advertise=$(POD_NAME).{{ include "shadowq.domain" $this }}:7600
            {{- end }}
            - --join={{ include "shadowq.domain" (list . "manager") }}:9424
            - --secret-file=/etc/shadowq/cluster/link
            {{- if .Values.links.tlsSecret }}
            - --tls-ca=/etc/shadowq/links/ca.crt
            - --tls-client-ca=/etc/shadowq/links/ca.crt
            - --tls-cert=/etc/shadowq/links/tls.crt
            - --tls-key=/etc/shadowq/links/tls.key
            - --tls-mode={{ .Values.links.tlsMode }}
            {{- end }}
            {{- if ne $values.postgres.move "to-embedded" }}
            {{- include "shadowq.storeOptions" $values.postgres | indent 12 }}
            {{- include "shadowq.settings" $values.settings | indent 12 }}
            {{- else }}
            {{- include "shadowq.settings" (omit $values.settings "store-bytes-max" "store-is-durable") | indent 12 }}
            {{- end }}
          {{- include "shadowq.nodeSurroundings" (list . $secrets) | nindent 10 }}
          ports:
            - {name: link, containerPort: 7600}
            - {name: health, containerPort: 9425}
          {{- include "shadowq.probes" $values.startupSeconds | nindent 10 }}
      volumes:
        {{- include "shadowq.secretVolumes" (append $this $secrets) | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {{- include "shadowq.selector" $this | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ quote $values.volume.size }}}
        {{- with $values.volume.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
