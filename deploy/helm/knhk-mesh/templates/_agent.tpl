{{/* Each of these takes a dict: `root`, and `agent`, which is an item of `agents`. */}}

{{/* The container of an agent, with either the socket or a token. */}}
{{- define "knhk-mesh.agent" -}}
{{- $all := .root.Values }}
{{- $agent := omit (deepCopy .agent) "token" }}
{{- $env := list (dict "name" "KNHK_MESH_CONTROL_SOCKET" "value" "/run/knhk-mesh/control.sock") }}
{{- $mount := dict "name" "socket" "mountPath" "/run/knhk-mesh" }}
{{- if hasKey .agent "token" }}
{{- $url := dict "name" "MESH_URL" "value" (printf "http://127.0.0.1:%v" ($all.agentPort | default 7700)) }}
{{- $env = list $url (dict "name" "MESH_TOKEN_FILE" "value" "/run/knhk-mesh-token/token") }}
{{- $mount = dict "name" (print "token-" $agent.name) "mountPath" "/run/knhk-mesh-token" "readOnly" true }}
{{- end }}
{{- $_ := set $agent "env" (concat $env ($agent.env | default list) | include "knhk-mesh.env" | fromYamlArray) }}
{{- $mounts := prepend ($agent.volumeMounts | default list) $mount }}
{{- if not (contains "\"mountPath\":\"/tmp\"" (toJson $mounts)) }}
{{- $tmp := dict "name" "tmp" "mountPath" "/tmp" }}
{{- if hasKey .agent "token" }}
{{- /* It must not change the temporary files of an agent that has the socket. */}}
{{- $_ := set $tmp "name" (print "tmp-" $agent.name) }}
{{- end }}
{{- $mounts = append $mounts $tmp }}
{{- end }}
{{- $_ := set $agent "volumeMounts" $mounts }}
{{- $security := mergeOverwrite (deepCopy $all.securityContext) ($agent.securityContext | default dict) }}
{{- $_ := set $agent "securityContext" $security }}
{{- $resources := $agent.resources | default dict }}
{{- if and $all.agentCpuRequest (not (or ($resources.requests).cpu ($resources.limits).cpu)) }}
{{- $requests := set ($resources.requests | default dict) "cpu" $all.agentCpuRequest }}
{{- $_ := set $agent "resources" (set $resources "requests" $requests) }}
{{- end }}
{{- toYaml $agent }}
{{- end }}

{{/* The init container that makes the token of an agent. It also takes `kind`. */}}
{{- define "knhk-mesh.token" -}}
{{- $token := .agent.token | default dict }}
{{- range keys (omit $token "roles" "allow") }}
{{- fail (printf "the token of the agent %s has the key %s; it takes only roles and allow" $.agent.name .) }}
{{- end -}}
name: token-{{ .agent.name }}
{{ include "knhk-mesh.image" . }}
command: [knhk-mesh, token, create]
args:
  - {{ .agent.name | quote }}
  - --control-socket=/run/knhk-mesh/control.sock
  - --out=/run/knhk-mesh-token/token
  # A permanent node still has the token of its previous pod.
  - --replace
  {{- range $token.roles }}
  - {{ print "--role=" . | quote }}
  {{- end }}
  {{- range $token.allow }}
  - {{ print "--allow=" . | quote }}
  {{- end }}
resources: {{- toYaml (get .root.Values .kind).resources | nindent 2 }}
securityContext: {{- toYaml .root.Values.securityContext | nindent 2 }}
volumeMounts:
  - {name: socket, mountPath: /run/knhk-mesh}
  - {name: token-{{ .agent.name }}, mountPath: /run/knhk-mesh-token}
{{- end }}
