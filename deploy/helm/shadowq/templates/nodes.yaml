{{- /* A node keeps its name and its store. No two nodes of a region hold the same shard, so none waits for another. */}}
{{- $this := list . "node" }}
{{- $values := .Values.nodes }}
{{- $secrets := dict "links" .Values.links.tlsSecret "postgres" $values.postgres.secret }}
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
      containers:
        - name: node
          {{- include "shadowq.container" . | nindent 10 }}
          args:
            - node
            - --node=$(POD_NAME)
            - --region={{ .Values.region }}
            - --cluster={{ .Values.cluster }}
            - --data=/var/lib/shadowq/node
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
            {{- end }}
            {{- with $values.postgres.url }}
            - {{ print "--store=" . | quote }}
            {{- end }}
            {{- if $values.postgres.secret }}
            - --store-password-file=/etc/shadowq/postgres/password
            {{- end }}
            {{- include "shadowq.settings" $values.settings | indent 12 }}
          env:
            {{- include "shadowq.podEnv" . | nindent 12 }}
            - {name: POD_INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
          ports:
            - {name: link, containerPort: 7600}
            - {name: health, containerPort: 9425}
          {{- include "shadowq.probes" $values.startupSeconds | nindent 10 }}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            {{- include "shadowq.secretMounts" $secrets | nindent 12 }}
            - {name: data, mountPath: /var/lib/shadowq}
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
