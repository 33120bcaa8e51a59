{{- $server := dict "root" . "role" "server" "values" .Values.server }}
{{- $_ := set $server "files" (list "pyconsul.hcl" "tls/ca.pem" "tls/cert.pem" "tls/key.pem") }}
{{- $_ := set $server "flags" (list "-node=$(POD_NAME)") }}
{{- $_ := set $server "voters" (int .Values.server.replicas) }}
{{- $_ := set $server "ports" (list (dict "name" "rpc" "containerPort" 8300) (dict "name" "https" "containerPort" 8501)) }}
{{- /* This read needs no token, but it needs a leader and an up-to-date log. */}}
{{- $_ := set $server "probe" (dict "exec" (dict "command" (list "pyconsul" "catalog" "services")) "periodSeconds" 5 "failureThreshold" 6) }}
{{- /*
An agent reads bootstrap_expect only at its start, and could wait for servers that never
come. Until its first successful read, a server therefore restarts if that number changes.
The kubelet itself must not restart a server that only lacks a leader. The probe compares
with the shell's built-in commands, and a file that it cannot read proves no difference.
*/}}
{{- $_ := set $server "command" (list "sh" "-c" "cp /consul/config/voters.json /tmp/voters.json && exec pyconsul \"$@\"" "pyconsul") }}
{{- $read := "read -r wanted < /consul/config/voters.json; read -r started < /tmp/voters.json" }}
{{- $differ := `[ -n "$wanted" ] && [ -n "$started" ] && [ "$wanted" != "$started" ]` }}
{{- $start := printf "%s; if %s; then kill 1; exit 1; fi; exec pyconsul catalog services" $read $differ }}
{{- $_ := set $server "startupProbe" (dict "exec" (dict "command" (list "sh" "-c" $start)) "periodSeconds" 5 "timeoutSeconds" 10 "failureThreshold" 1000000000) }}
{{- /* A pod with the annotation pyconsul/leave=true leaves Raft before it stops. */}}
{{- $leave := dict "path" "leave" "fieldRef" (dict "fieldPath" "metadata.annotations['pyconsul/leave']") }}
{{- $_ := set $server "volumes" (list (dict "name" "pod-annotations" "downwardAPI" (dict "items" (list $leave)))) }}
{{- $_ := set $server "mounts" (list (dict "name" "pod-annotations" "mountPath" "/consul/pod" "readOnly" true)) }}
{{- $_ := set $server "preStop" (list "sh" "-c" "if grep -qx true /consul/pod/leave; then kill -INT 1; sleep 20; fi") }}
{{- $config := dict "skip_leave_on_interrupt" false "retry_interval" "2s" }}
{{- $_ := set $server "config" $config }}
{{- $addresses := dict }}
{{- $verify := ne (toString .Values.server.requireClientCertificate) "false" }}
{{- range list "ui" "client.login" "snapshotAgent" }}
{{- if include "pyconsul.enabled" (dict "root" $ "section" .) }}
{{- if not $.Values.server.requireClientCertificate }}
{{- $verify = false }}
{{- else if ne . "ui" }}
{{- fail (printf "%s has no client certificate: unset server.requireClientCertificate" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- if not $verify }}
{{- $_ := set $config "tls" (dict "https" (dict "verify_incoming" false)) }}
{{- end }}
{{- if include "pyconsul.enabled" (dict "root" . "section" "ui") }}
{{- $_ := set $config "ui_config" (dict "enabled" true) }}
{{- end }}
{{- if .Values.server.grpcTls }}
{{- $_ := set $config "ports" (dict "grpc_tls" 8503) }}
{{- $_ := set $addresses "grpc_tls" "0.0.0.0" }}
{{- $_ := set $server "ports" (append $server.ports (dict "name" "grpc-tls" "containerPort" 8503)) }}
{{- end }}
{{- if include "pyconsul.enabled" (dict "root" . "section" "dns") }}
{{- $_ := set $addresses "dns" "0.0.0.0" }}
{{- $_ := set $server "ports" (concat $server.ports (list (dict "name" "dns-tcp" "containerPort" 8600) (dict "name" "dns-udp" "containerPort" 8600 "protocol" "UDP"))) }}
{{- end }}
{{- with $addresses }}
{{- $_ := set $config "addresses" . }}
{{- end }}
{{- $pod := include "pyconsul.pod" $server }}
{{- $_ := set $server "checksum" (sha256sum $pod) }}
{{- include "pyconsul.checkScaleDown" $server }}
{{- include "pyconsul.configMap" $server | nindent 0 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "pyconsul.metadata" $server | nindent 2 }}
spec:
  clusterIP: None
  # The servers must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "pyconsul.selector" $server | nindent 4 }}
  ports:
    - {name: rpc, port: 8300}
    - {name: gossip-tcp, port: 8301}
    - {name: gossip-udp, port: 8301, protocol: UDP}
    - {name: https, port: 8501}
    {{- if .Values.server.grpcTls }}
    - {name: grpc-tls, port: 8503}
    {{- end }}
---
# After all pods are replaced, cluster DNS can return their old addresses for 30 s.
# This Service's address never changes. It has one server, so all agents meet there.
apiVersion: v1
kind: Service
metadata:
  {{- include "pyconsul.metadata" (dict "root" . "role" "join") | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ include "pyconsul.name" $server }}-0
  ports:
    - {name: rpc, port: 8300}
    - {name: gossip-tcp, port: 8301}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "pyconsul.metadata" $server | nindent 2 }}
  annotations:
    checksum/template: {{ quote $server.checksum }}
spec:
  serviceName: {{ include "pyconsul.name" $server }}
  replicas: {{ .Values.server.replicas }}
  podManagementPolicy: Parallel
  # A server that autopilot removed needs this long to become a voter again.
  minReadySeconds: 15
  selector:
    matchLabels:
      {{- include "pyconsul.selector" $server | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ .Values.server.storage | quote }}}
        {{- with .Values.server.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- if gt (int .Values.server.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "pyconsul.metadata" $server | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "pyconsul.selector" $server | nindent 6 }}
{{- end }}
