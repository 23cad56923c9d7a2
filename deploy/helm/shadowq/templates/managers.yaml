{{- /* Managers store nothing. An upgrade starts a new one, and stops an old one only when the new one is ready. */}}
{{- $this := list . "manager" }}
{{- $values := .Values.managers }}
{{- $secrets := dict "links" .Values.links.tlsSecret "endpoint" .Values.endpoint.tlsSecret
  "etcd" .Values.etcd.tlsSecret "etcd-user" .Values.etcd.passwordSecret "console" .Values.console.tlsSecret
  "roles" .Values.rolesSecret }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "shadowq.metadata" $this | nindent 2 }}
spec:
  {{- include "shadowq.replicas" (append $this "Deployment") | nindent 2 }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "shadowq.selector" $this | nindent 6 }}
  template:
    metadata:
      labels: {{- include "shadowq.podLabels" $this | nindent 8 }}
      annotations: {{ toJson $values.podAnnotations }}
    spec:
      {{- include "shadowq.pod" (list . $values) | nindent 6 }}
      {{- include "shadowq.spread" $this | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $values.stopDelaySeconds 75 }}
      containers:
        - name: manager
          {{- include "shadowq.container" . | nindent 10 }}
          {{- if eq .Values.links.advertise "dns" }}
          # CoreDNS names a Deployment's pod after its address, with dashes.
          command:
            - bash
            - -c
            - exec shadowq "$@" "--advertise-link=${POD_IP//./-}.{{ include "shadowq.domain" $this }}:9424"
            - shadowq
          {{- end }}
          args:
            - manager
            - --name=$(POD_NAME)
            - --region={{ .Values.region }}
            - --cluster={{ .Values.cluster }}
            - --listen=0.0.0.0:9324
            - --link-listen=0.0.0.0:9424
            - --health-listen=0.0.0.0:9425
            {{- range $name, $port := include "shadowq.streamPorts" . | fromYaml }}
            - --{{ $name }}-listen=0.0.0.0:{{ $port }}
            {{- end }}
            {{- if eq .Values.links.advertise "ip" }}
            - --advertise-link=$(POD_IP):9424
            {{- end }}
            - --advertise-endpoint=http{{ if .Values.endpoint.tlsSecret }}s{{ end }}://$(POD_IP):9324
            - --stop-delay-s={{ $values.stopDelaySeconds }}
            {{- if .Values.links.tlsSecret }}
            - --link-tls-mode={{ .Values.links.tlsMode }}
            {{- end }}
            {{- if .Values.endpoint.behindTlsProxy }}
            - --behind-tls-proxy
            {{- end }}
            {{- if not (has "backups" .Values.decline) }}
            - --backup-age-max-s={{ .Values.backups.ageMaxSeconds | default 3600 | int }}
            {{- end }}
            - --require-auth
            {{- if .Values.rolesSecret }}
            - --roles-file=/etc/shadowq/roles/roles.json
            {{- end }}
            - --key-encryption-file=/etc/shadowq/cluster/encryption
            - --etcd={{ join "," .Values.etcd.endpoints }}
            {{- if .Values.etcd.tlsSecret }}
            - --etcd-ca=/etc/shadowq/etcd/ca.crt
            - --etcd-cert=/etc/shadowq/etcd/tls.crt
            - --etcd-key=/etc/shadowq/etcd/tls.key
            {{- end }}
            {{- with .Values.etcd.user }}
            - --etcd-user={{ . }}
            - --etcd-password-file=/etc/shadowq/etcd-user/password
            {{- end }}
            {{- if .Values.endpoint.tlsSecret }}
            - --tls-cert=/etc/shadowq/endpoint/tls.crt
            - --tls-key=/etc/shadowq/endpoint/tls.key
            {{- end }}
            {{- if .Values.console.enabled }}
            - --console-listen=0.0.0.0:9924
            - --console-urls={{ join "," .Values.console.urls }}
            {{- if .Values.console.tlsSecret }}
            - --console-tls-cert=/etc/shadowq/console/tls.crt
            - --console-tls-key=/etc/shadowq/console/tls.key
            {{- else }}
            - --console-behind-tls-proxy
            {{- end }}
            {{- end }}
            {{- include "shadowq.settings" $values.settings | indent 12 }}
          env:
            {{- include "shadowq.podEnv" . | nindent 12 }}
            {{- include "shadowq.adminEnv" . | nindent 12 }}
            {{- include "shadowq.linkTlsEnv" . | indent 12 }}
          ports:
            - {name: sqs, containerPort: 9324}
            - {name: link, containerPort: 9424}
            - {name: health, containerPort: 9425}
            {{- range $name, $port := include "shadowq.streamPorts" . | fromYaml }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
            {{- if .Values.console.enabled }}
            - {name: console, containerPort: 9924}
            {{- end }}
          {{- include "shadowq.probes" 120 | nindent 10 }}
          resources: {{ toJson $values.resources }}
          volumeMounts: {{- include "shadowq.secretMounts" $secrets | nindent 12 }}
      volumes: {{- include "shadowq.secretVolumes" (append $this $secrets) | nindent 8 }}
