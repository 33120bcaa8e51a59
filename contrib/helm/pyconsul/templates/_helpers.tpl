{{/* Each template takes a dict with the root context and a role, such as server or client.
Sections that are newer than the first release can be missing after `helm upgrade --reuse-values`. */}}

{{- define "pyconsul.name" -}}
{{ .root.Release.Name }}-{{ .role }}
{{- end }}

{{- define "pyconsul.selector" -}}
app.kubernetes.io/name: pyconsul
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- define "pyconsul.metadata" -}}
name: {{ include "pyconsul.name" . }}
namespace: {{ .root.Release.Namespace | quote }}
labels:
  {{- include "pyconsul.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .root.Release.Service }}
{{- end }}

{{/* The DNS name of the servers' Service, which their certificate contains. */}}
{{- define "pyconsul.serverName" -}}
{{ .root.Release.Name }}-server.{{ .root.Release.Namespace }}.svc
{{- end }}

{{/* Returns "true" if the optional section at the dotted path .section is enabled. */}}
{{- define "pyconsul.enabled" -}}
{{- $values := .root.Values.AsMap }}
{{- range splitList "." .section }}
{{- $values = get $values . | default dict }}
{{- end }}
{{- if $values.enabled }}true{{ end }}
{{- end }}

{{- define "pyconsul.configMap" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "pyconsul.metadata" . | nindent 2 }}
data:
  {{- /* Agents read the files in name order, so the values override the chart's keys. */}}
  {{- with .config }}
  chart.json: {{ toJson . | quote }}
  {{- end }}
  values.json: {{ .values.config | toJson | quote }}
  {{- /* This file is not in the pods' checksum, so scaling restarts no server. */}}
  {{- with .voters }}
  voters.json: {{ dict "bootstrap_expect" . | toJson | quote }}
  {{- end }}
{{- end }}

{{/*
The role's resources, with memory unless the values set it. In the manual's sizing table,
a server uses about 80 MiB plus 0.13 MiB per agent. The request adds 330 MiB for caches
and unfinished requests, and the limit leaves room to restore a snapshot.
*/}}
{{- define "pyconsul.resources" -}}
{{- $values := .values }}
{{- $resources := deepCopy ($values.resources | default dict) }}
{{- if not (or (dig "requests" "memory" "" $resources) (dig "limits" "memory" "" $resources)) }}
{{- $request := 128 }}
{{- $limit := 512 }}
{{- if eq .role "server" }}
{{- $request = add 410 (div (mul (int ($values.agents | default 1000)) 130) 1000) }}
{{- $limit = mul 2 $request }}
{{- end }}
{{- $_ := merge $resources (dict "requests" (dict "memory" (printf "%dMi" $request)) "limits" (dict "memory" (printf "%dMi" $limit))) }}
{{- end }}
{{- toJson $resources }}
{{- end }}

{{/* The parts of a pod template that all roles share. The dict also has the role's values. */}}
{{- define "pyconsul.podHead" -}}
metadata:
  labels:
    {{- include "pyconsul.selector" . | nindent 4 }}
  annotations:
    checksum/config: {{ print (toJson .values.config) (ternary "" (toJson .config) (empty .config)) | sha256sum | quote }}
    {{- with .values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- with .account }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  automountServiceAccountToken: false
  # A Service called "consul" would otherwise set CONSUL_* variables.
  enableServiceLinks: false
  terminationGracePeriodSeconds: 30
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    fsGroup: 1000
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  imagePullSecrets: {{ toJson .root.Values.image.pullSecrets }}
  nodeSelector: {{ toJson .values.nodeSelector }}
  tolerations: {{ toJson .values.tolerations }}
  {{- with .values.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  {{- $selector := dict "matchLabels" (include "pyconsul.selector" . | fromYaml) }}
  {{- with .values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $selector) | toJson }}
    {{- end }}
  {{- end }}
  {{- if .values.antiAffinity }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector: {{ toJson $selector }}
  {{- end }}
{{- end }}

{{/* The fields that all containers share. The dict can add "mounts". */}}
{{- define "pyconsul.container" -}}
{{- $image := .root.Values.image -}}
image: {{ printf "%s:%s" $image.repository (default .root.Chart.AppVersion $image.tag) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - name: POD_IP
    valueFrom: {fieldRef: {fieldPath: status.podIP}}
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: NODE_NAME
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  {{- range .values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
volumeMounts:
  - {name: secrets, mountPath: /consul/secrets, readOnly: true}
  - {name: config, mountPath: /consul/config, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- range concat (.mounts | default list) (.values.extraVolumeMounts | default list) }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* A pod's volumes. The dict has the Secret's name and files, and can add "volumes". */}}
{{- define "pyconsul.volumes" -}}
- name: secrets
  secret:
    secretName: {{ quote .secret }}
    defaultMode: 288 # 0440
    items:
      {{- range .files }}
      - {key: {{ base . }}, path: {{ . }}}
      {{- end }}
- name: config
  configMap: {name: {{ include "pyconsul.name" . }}}
- {name: tmp, emptyDir: {}}
{{- range concat (.volumes | default list) (.values.extraVolumes | default list) }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* An agent's pod template. The dict also has the role's flags, ports and probe. */}}
{{- define "pyconsul.pod" -}}
{{- $_ := set . "secret" (default (include "pyconsul.name" .) .values.secretName) }}
{{- $_ := set . "mounts" (append (.mounts | default list) (dict "name" "data" "mountPath" "/consul/data")) }}
{{- include "pyconsul.podHead" . }}
  {{- if .login }}
  initContainers:
    - name: login
      {{- include "pyconsul.container" . | nindent 6 }}
      command: {{ toJson .login }}
      resources: {{ include "pyconsul.resources" . }}
  {{- end }}
  containers:
    - name: pyconsul
      {{- include "pyconsul.container" . | nindent 6 }}
      command: {{ .command | default (list "pyconsul") | toJson }}
      args:
        - agent
        - -config-dir=/consul/secrets
        - -config-dir=/consul/config
        - -data-dir=/consul/data
        - -bind=$(POD_IP)
        - -retry-join={{ .root.Release.Name }}-join.{{ .root.Release.Namespace }}.svc
        {{- toYaml .flags | nindent 8 }}
      ports:
        - {name: gossip-tcp, containerPort: 8301}
        - {name: gossip-udp, containerPort: 8301, protocol: UDP}
        {{- toYaml .ports | nindent 8 }}
      {{- with .startupProbe }}
      startupProbe: {{ toJson . }}
      {{- end }}
      readinessProbe:
        {{- toYaml .probe | nindent 8 }}
        timeoutSeconds: 10
      {{- with .preStop }}
      lifecycle: {preStop: {exec: {command: {{ toJson . }}}}}
      {{- end }}
      resources: {{ include "pyconsul.resources" . }}
  volumes:
    {{- include "pyconsul.volumes" . | nindent 4 }}
{{- end }}
