{{/*
What managers, nodes and Jobs share. A helper for one component takes (list $ COMPONENT ...).
Names have the region in them: a pod's name is its process's name, which must be unique in all regions.
*/}}

{{- define "shadowq.name" -}}
{{ .Values.cluster }}-{{ .Values.region }}
{{- end }}

{{/* The full name of a component's Service. */}}
{{- define "shadowq.domain" -}}
{{- $ := first . -}}
{{ include "shadowq.name" $ }}-{{ last . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.links.clusterDomain }}
{{- end }}

{{- define "shadowq.selector" -}}
app.kubernetes.io/name: shadowq
app.kubernetes.io/instance: {{ include "shadowq.name" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "shadowq.podLabels" -}}
{{ include "shadowq.selector" . }}
app.kubernetes.io/part-of: {{ (first .).Values.cluster | quote }}
{{- end }}

{{/* It ends with the labels, so that more can follow. */}}
{{- define "shadowq.metadata" -}}
{{- $ := first . -}}
name: {{ include "shadowq.name" $ }}-{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "shadowq.podLabels" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ $.Release.Service }}
  helm.sh/chart: {{ $.Chart.Name }}-{{ $.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* (list $ COMPONENT KIND). With autoscaling the number stays as it is: Kubernetes sets a removed one to 1. */}}
{{- define "shadowq.replicas" -}}
{{- $ := first . }}
{{- $values := get $.Values (print (index . 1) "s") }}
{{- if not $values.autoscaling.enabled -}}
replicas: {{ $values.replicas }}
{{- else }}
{{- with lookup "apps/v1" (last .) $.Release.Namespace (print (include "shadowq.name" $) "-" (index . 1)) -}}
replicas: {{ .spec.replicas }}
{{- end }}
{{- end }}
{{- end }}

{{/* (list $ VALUES). With shadowq.container, it meets the Pod Security Standard "restricted". */}}
{{- define "shadowq.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "shadowq.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "shadowq.spread" -}}
topologySpreadConstraints:
  {{- range $key, $otherwise := (first .).Values.topologySpread }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: {{ $otherwise }}
    labelSelector:
      matchLabels: {{- include "shadowq.selector" $ | nindent 8 }}
    {{- if eq (last $) "manager" }}
    matchLabelKeys: [pod-template-hash] # managers that an upgrade is about to stop do not count
    {{- end }}
  {{- end }}
{{- end }}

{{/* Takes the seconds that a start may take. docs/operating.md#health-checks says what the two pages mean. */}}
{{- define "shadowq.probes" -}}
startupProbe:
  httpGet: {path: /healthz, port: health}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: {{ div . 2 }}
livenessProbe:
  httpGet: {path: /healthz, port: health}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: health}
  periodSeconds: 3
  timeoutSeconds: 3
  failureThreshold: 2
{{- end }}

{{- define "shadowq.podEnv" -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
{{- end }}

{{/* Managers read these, and so do commands such as `shadowq status`, which then need no options. */}}
{{- define "shadowq.adminEnv" -}}
- {name: SHADOWQ_MANAGER, value: "{{ include "shadowq.domain" (list . "manager") }}:9424"}
- {name: SHADOWQ_SECRET_FILE, value: /etc/shadowq/cluster/link}
{{- end }}

{{- define "shadowq.linkTlsEnv" -}}
{{- if .Values.links.tlsSecret }}
- {name: SHADOWQ_LINK_TLS_CA, value: /etc/shadowq/links/ca.crt}
- {name: SHADOWQ_LINK_TLS_CERT, value: /etc/shadowq/links/tls.crt}
- {name: SHADOWQ_LINK_TLS_KEY, value: /etc/shadowq/links/tls.key}
{{- end }}
{{- end }}

{{/* As options, because a misspelt option is refused and a misspelt variable is not. toJson writes no exponents. */}}
{{- define "shadowq.settings" -}}
{{- range $name, $value := . }}
{{- if kindIs "bool" $value }}
- --{{ if not $value }}no-{{ end }}{{ $name }}
{{- else }}
- {{ print "--" $name "=" (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes FOLDER -> SECRET. Whole folders, since Kubernetes does not renew a file that is mounted alone. */}}
{{- define "shadowq.secretMounts" -}}
- {name: cluster, mountPath: /etc/shadowq/cluster, readOnly: true}
{{- range $folder, $secret := . }}
{{- if $secret }}
- {name: {{ $folder }}, mountPath: /etc/shadowq/{{ $folder }}, readOnly: true}
{{- end }}
{{- end }}
{{- end }}

{{/* (list $ COMPONENT FOLDER->SECRET). Only managers get the key that encrypts access keys. 288 is the mode 0440. */}}
{{- define "shadowq.secretVolumes" -}}
- name: cluster
  secret:
    secretName: {{ (first .).Values.secret | quote }}
    defaultMode: 288
    items:
      - {key: link, path: link}
      {{- if eq (index . 1) "manager" }}
      - {key: encryption, path: encryption}
      {{- end }}
{{- range $folder, $secret := last . }}
{{- if $secret }}
- {name: {{ $folder }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
{{- end }}
{{- end }}
{{- end }}

{{/* The next three are for a node's container, and for the one that moves its store. */}}
{{- define "shadowq.nodeCommand" -}}
- node
- --node=$(POD_NAME)
- --region={{ .Values.region }}
- --cluster={{ .Values.cluster }}
- --data=/var/lib/shadowq/node
{{- if .Values.nodes.keySecret }}
- --encryption-key-file=/etc/shadowq/node-key/key
{{- end }}
{{- end }}

{{/* Takes nodes.postgres. */}}
{{- define "shadowq.storeOptions" -}}
{{- with .url }}
- {{ print "--store=" . | quote }}
{{- end }}
{{- if .secret }}
- --store-password-file=/etc/shadowq/postgres/password
{{- end }}
{{- end }}

{{/* (list $ FOLDER->SECRET) */}}
{{- define "shadowq.nodeSurroundings" -}}
env:
  {{- include "shadowq.podEnv" . | nindent 2 }}
  - {name: POD_INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
resources: {{ toJson (first .).Values.nodes.resources }}
volumeMounts:
  {{- include "shadowq.secretMounts" (last .) | nindent 2 }}
  - {name: data, mountPath: /var/lib/shadowq}
{{- end }}

{{- /* The ports of the optional front ends that are enabled, by name, as YAML. */}}
{{- define "shadowq.streamPorts" }}
{{- if .Values.grpc.enabled }}
grpc: 9724
{{- end }}
{{- if .Values.websocket.enabled }}
websocket: 9824
{{- end }}
{{- end }}
