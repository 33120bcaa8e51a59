{{- if include "pyconsul.enabled" (dict "root" . "section" "snapshotAgent") }}
{{- $values := deepCopy .Values.snapshotAgent }}
{{- $own := $values.config | default dict }}
{{- if not (or $values.storage (pick $own "backup_destinations" "local_storage" "aws_storage" "azure_blob_storage" "google_storage")) }}
{{- fail "snapshotAgent needs a destination: set snapshotAgent.storage, or a bucket in snapshotAgent.config" }}
{{- end }}
{{- $_ := set $values "config" (dict "snapshot_agent" $own) }}
{{- $agent := dict "root" . "role" "snapshot" "values" $values "account" $values.serviceAccountName }}
{{- $name := include "pyconsul.name" $agent }}
{{- $servers := include "pyconsul.serverName" $agent }}
{{- $_ := set $agent "secret" (default (print .Release.Name "-server") .Values.server.secretName) }}
{{- $_ := set $agent "files" (list "tls/ca.pem") }}
{{- $_ := set $agent "volumes" (list (dict "name" "credentials" "secret" (dict "secretName" (default $name $values.secretName) "defaultMode" 288))) }}
{{- $_ := set $agent "mounts" (list (dict "name" "credentials" "mountPath" "/consul/credentials" "readOnly" true)) }}
{{- $config := dict "token_file" "/consul/credentials/token" "ca_file" "/consul/secrets/tls/ca.pem" "tls_server_name" $servers }}
{{- /* A pod that stops while its server is down cannot deregister itself. */}}
{{- $_ := set $config "snapshot" (dict "deregister_after" "1m") }}
{{- if ne (toString $values.encrypt) "false" }}
{{- $_ := set $config.snapshot "encryption_key_file" "/consul/credentials/key" }}
{{- end }}
{{- if $values.storage }}
{{- $_ := set $config "backup_destinations" (dict "local_storage" (list (dict "path" "/consul/backups"))) }}
{{- $_ := set $agent "mounts" (append $agent.mounts (dict "name" "backups" "mountPath" "/consul/backups")) }}
{{- end }}
{{- $_ := set $agent "config" (dict "snapshot_agent" $config) }}
{{- include "pyconsul.configMap" $agent | nindent 0 }}
---
# These are separate pods, because a failing sidecar would make its server unready.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "pyconsul.metadata" $agent | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ min ($values.replicas | default 2) .Values.server.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "pyconsul.selector" $agent | nindent 6 }}
  template:
    {{- include "pyconsul.podHead" $agent | nindent 4 }}
      containers:
        - name: snapshot-agent
          {{- include "pyconsul.container" $agent | nindent 10 }}
          # A snapshot agent registers its checks with one agent, so pod N uses server N.
          command:
            - sh
            - -c
            - exec pyconsul snapshot agent -config-dir=/consul/config "-http-addr=https://{{ .Release.Name }}-server-${POD_NAME##*-}.{{ $servers }}:8501"
          resources: {{ include "pyconsul.resources" $agent }}
      volumes:
        {{- include "pyconsul.volumes" $agent | nindent 8 }}
  {{- with $values.storage }}
  volumeClaimTemplates:
    - metadata: {name: backups}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ quote . }}}
        {{- with $values.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
  {{- end }}
{{- end }}
