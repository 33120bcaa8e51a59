{{- if .Values.client.enabled }}
{{- $client := dict "root" . "role" "client" }}
{{- $_ := set $client "files" (list "pyconsul.hcl" "tokens.hcl" "tls/ca.pem") }}
{{- $_ := set $client "flags" (list "-node=$(NODE_NAME)" "-client=0.0.0.0") }}
{{- $_ := set $client "ports" (list (dict "name" "http" "containerPort" 8500) (dict "name" "dns-tcp" "containerPort" 8600) (dict "name" "dns-udp" "containerPort" 8600 "protocol" "UDP")) }}
{{- /* A client agent stays ready during an outage, when it still serves stale reads. */}}
{{- $_ := set $client "probe" (dict "tcpSocket" (dict "port" "http")) }}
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
