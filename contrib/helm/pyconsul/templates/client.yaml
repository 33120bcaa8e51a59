{{- if .Values.client.enabled }}
{{- $client := dict "root" . "role" "client" "values" .Values.client }}
{{- $_ := set $client "files" (list "pyconsul.hcl" "tokens.hcl" "tls/ca.pem") }}
{{- $_ := set $client "flags" (list "-node=$(NODE_NAME)" "-client=0.0.0.0") }}
{{- $_ := set $client "ports" (list (dict "name" "http" "containerPort" 8500) (dict "name" "dns-tcp" "containerPort" 8600) (dict "name" "dns-udp" "containerPort" 8600 "protocol" "UDP")) }}
{{- /* A client agent stays ready during an outage, when it still serves stale reads. */}}
{{- $_ := set $client "probe" (dict "tcpSocket" (dict "port" "http") "periodSeconds" 1 "failureThreshold" 30) }}
{{- $_ := set $client "config" (dict "retry_interval" "2s") }}
{{- $_ := set $client "volumes" (list (dict "name" "data" "emptyDir" dict)) }}
{{- if include "pyconsul.enabled" (dict "root" . "section" "client.login") }}
{{- $login := .Values.client.login }}
{{- $token := "/consul/login/token" }}
{{- $servers := list (printf "-http-addr=https://%s-login.%s.svc:8501" .Release.Name .Release.Namespace) (print "-tls-server-name=" (include "pyconsul.serverName" $client)) "-ca-file=/consul/secrets/tls/ca.pem" }}
{{- /* The kubelet would wait for up to five minutes before it repeats a failed login. */}}
{{- $retry := list "sh" "-c" `trap 'exit 1' TERM; until timeout --foreground 20 "$@"; do sleep 1; done` "sh" }}
{{- $_ := set $client "login" (concat $retry (list "pyconsul" "login") $servers (list (print "-method=" ($login.authMethod | default (include "pyconsul.name" $client))) "-bearer-token-file=/consul/account/token" (print "-token-sink-file=" $token) "-meta=pod=$(POD_NAME)")) }}
{{- /* The agent needs the rest of the grace period to leave. */}}
{{- $_ := set $client "preStop" (concat (list "timeout" "--signal=KILL" "10") $retry (list "pyconsul" "logout") $servers (list (print "-token-file=" $token))) }}
{{- $_ := set $client.config "acl" (dict "tokens" (dict "agent" (dict "from_file" $token))) }}
{{- $_ := set $client "account" (include "pyconsul.name" $client) }}
{{- $_ := set $client "files" (without $client.files "tokens.hcl") }}
{{- /* A node identity cannot contain the dots that many Kubernetes node names have. */}}
{{- $_ := set $client "flags" (list "-node=$(POD_NAME)" "-node-meta=kubernetes-node:$(NODE_NAME)" "-client=0.0.0.0") }}
{{- $_ := set $client "mounts" (list (dict "name" "login" "mountPath" "/consul/login") (dict "name" "account" "mountPath" "/consul/account" "readOnly" true)) }}
{{- $jwt := dict "serviceAccountToken" (dict "path" "token" "audience" "pyconsul" "expirationSeconds" 600) }}
{{- $_ := set $client "volumes" (concat $client.volumes (list (dict "name" "login" "emptyDir" (dict "medium" "Memory")) (dict "name" "account" "projected" (dict "sources" (list $jwt))))) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "pyconsul.metadata" $client | nindent 2 }}
---
# Unlike the servers' own Service, this one has only ready servers.
apiVersion: v1
kind: Service
metadata:
  {{- include "pyconsul.metadata" (dict "root" . "role" "login") | nindent 2 }}
spec:
  selector:
    {{- include "pyconsul.selector" (dict "root" . "role" "server") | nindent 4 }}
  ports:
    - {name: https, port: 8501}
---
{{- end }}
{{- include "pyconsul.configMap" $client | nindent 0 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "pyconsul.metadata" $client | nindent 2 }}
spec:
  # Each pod reaches the agent on its own node, so plain HTTP never leaves the node.
  internalTrafficPolicy: Local
  selector:
    {{- include "pyconsul.selector" $client | nindent 4 }}
  ports:
    - {name: http, port: 8500}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
    - {name: dns-udp, port: 53, targetPort: dns-udp, protocol: UDP}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "pyconsul.metadata" $client | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "pyconsul.selector" $client | nindent 6 }}
  template:
    {{- include "pyconsul.pod" $client | nindent 4 }}
{{- end }}
