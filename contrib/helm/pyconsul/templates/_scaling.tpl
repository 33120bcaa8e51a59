{{/*
Fails if a lower server.replicas would leave the running servers without a quorum.
The dict is the servers', with the new number of "voters" and the pod's "checksum".
`lookup` finds nothing during `helm template`, which therefore checks nothing.
*/}}
{{- define "pyconsul.checkScaleDown" -}}
{{- $name := include "pyconsul.name" . }}
{{- $namespace := .root.Release.Namespace }}
{{- $live := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $current := dig "spec" "replicas" 0 $live | int }}
{{- $wanted := .voters }}
{{- if lt $wanted $current }}
  {{- $unready := list }}
  {{- $readySince := list }}
  {{- $removed := 0 }}
  {{- $leaves := false }}
  {{- range $ordinal := until $current }}
    {{- $podName := printf "%s-%d" $name $ordinal }}
    {{- $pod := lookup "v1" "Pod" $namespace $podName }}
    {{- $isReady := false }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and (eq .type "Ready") (eq .status "True") }}
        {{- $isReady = not $pod.metadata.deletionTimestamp }}
        {{- $readySince = append $readySince (printf "%v %d" .lastTransitionTime $ordinal) }}
      {{- end }}
    {{- end }}
    {{- if lt $ordinal $wanted }}
      {{- if not $isReady }}
        {{- $unready = append $unready $podName }}
      {{- end }}
    {{- /* A scale-up whose pods found no node or volume can always be undone. */}}
    {{- else if ne (dig "status" "phase" "" $pod) "Pending" }}
      {{- $removed = add1 $removed }}
      {{- $leaves = and $isReady (eq (dig "metadata" "annotations" "pyconsul/leave" "" $pod) "true") }}
    {{- end }}
  {{- end }}
  {{- if $removed }}
    {{- $voters := ternary $wanted (add $wanted $removed) (and $leaves (eq $removed 1)) }}
    {{- $spare := sub $wanted (add1 (div $voters 2)) }}
    {{- $problem := printf "server.replicas: going from %d to %d servers would lose the quorum" $current $wanted }}
    {{- if lt $spare 0 }}
      {{- $steps := list }}
      {{- range list 5 3 2 }}
        {{- if and (lt . $current) (ge . $wanted) }}
          {{- $steps = append $steps (printf "set server.replicas=%d" .) }}
        {{- end }}
      {{- end }}
      {{- if eq $wanted 1 }}
        {{- $steps = append $steps (printf "follow \"Scale down to one server\" in the chart's README, which makes %s-1 leave first" $name) }}
      {{- end }}
      {{- fail (printf "%s. Instead, %s. After each step, wait until `pyconsul operator raft list-peers` shows only the remaining servers." $problem (join ", then " $steps)) }}
    {{- end }}
    {{- if lt $spare (len $unready) }}
      {{- fail (printf "%s. First wait for these pods to be ready: %s" $problem (join ", " $unready)) }}
    {{- end }}
    {{- $isChanged := ne .checksum (dig "metadata" "annotations" "checksum/template" "" $live) }}
    {{- $isRolling := ne (dig "status" "currentRevision" "" $live) (dig "status" "updateRevision" "" $live) }}
    {{- if and (or $isChanged $isRolling) (eq $spare (len $unready)) }}
      {{- fail (printf "%s, because a remaining server would restart at the same time. First upgrade with server.replicas=%d, wait for `kubectl -n %s rollout status statefulset/%s`, and then change only server.replicas." $problem $current $namespace $name) }}
    {{- end }}
    {{- /* A ready server might not vote until its pod is available (minReadySeconds). */}}
    {{- $available := dig "status" "availableReplicas" 0 $live | int }}
    {{- range $rank, $entry := sortAlpha $readySince }}
      {{- $ordinal := splitList " " $entry | last | int }}
      {{- if and (ge $rank $available) (lt $ordinal $wanted) }}
        {{- $unready = append $unready (printf "%s-%d" $name $ordinal) | uniq }}
      {{- end }}
    {{- end }}
    {{- if lt $spare (len $unready) }}
      {{- fail (printf "%s if these servers do not vote yet: %s. Try again in 15 seconds, once `pyconsul operator raft list-peers` shows them as voters." $problem (join ", " $unready)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
