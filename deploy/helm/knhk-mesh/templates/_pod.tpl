{{/* Each of these takes a dict: `root`, and `kind`, which is "lasting" or "ephemeral". */}}

{{- define "knhk-mesh.selector" -}}
app.kubernetes.io/name: knhk-mesh
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .kind }}
{{- end }}

{{- define "knhk-mesh.volumeSize" -}}
{{- $size := .Values.lasting.storage.size }}
{{- if not $size }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $size = (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
{{- end }}
{{- end }}
{{- $size | default "64Gi" }}
{{- end }}

{{- define "knhk-mesh.config" -}}
{{- $config := mergeOverwrite (deepCopy .root.Values.config) (deepCopy (get .root.Values .kind).config) }}
{{- $storage := $config.storage | default dict }}
{{- $variables := list .root.Values.extraEnv .root.Values.lasting.extraEnv | toJson }}
{{- $backsUp := or $config.backup (contains "KNHK_MESH_BACKUP__" $variables) }}
{{- if and (eq .kind "lasting") $backsUp (not (hasKey $storage "file_quota_mib")) }}
{{- $size := include "knhk-mesh.volumeSize" .root }}
{{- $units := dict "Mi" 1.0 "Gi" 1024.0 "Ti" 1048576.0 "M" 0.953 "G" 953.0 "T" 953674.0 }}
{{- with get $units (regexFind "[A-Za-z]+$" $size) }}
{{- $quota := mulf (regexFind "^[0-9.]+" $size) . 0.4 | int | min 10240 }}
{{- $_ := set $config "storage" (set $storage "file_quota_mib" $quota) }}
{{- end }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{- define "knhk-mesh.image" -}}
{{- $image := .root.Values.image -}}
image: "{{ required "set image.repository to your build of deploy/Containerfile" $image.repository }}:{{ $image.tag | default .root.Chart.AppVersion }}"
imagePullPolicy: {{ $image.pullPolicy }}
{{- end }}

{{/*
Takes a list of variables. Of those with one name it keeps the last, as Helm 4 demands. Kubernetes
expands $(NAME) only from earlier variables, so it gets the first position behind all that it uses.
*/}}
{{- define "knhk-mesh.env" -}}
{{- $all := . }}
{{- $pending := dict }}
{{- range $position, $variable := $all }}
{{- $_ := set $pending $variable.name $position }}
{{- end }}
{{- $kept := list }}
{{- range $position, $variable := $all }}
{{- if hasKey $pending $variable.name }}
{{- $last := get $pending $variable.name }}
{{- $winner := index $all $last }}
{{- $isReady := true }}
{{- range keys $pending }}
{{- if contains (printf "$(%s)" .) (toString $winner.value) }}
{{- $isReady = false }}
{{- end }}
{{- end }}
{{- if or $isReady (eq $position $last) }}
{{- $_ := unset $pending $variable.name }}
{{- $kept = append $kept $winner }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $kept }}
{{- end }}

{{- define "knhk-mesh.ownEnv" -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: KNHK_MESH_CONTROL_SOCKET, value: /run/knhk-mesh/control.sock}
# Kubernetes copies this label from the machine if it has the feature PodTopologyLabelsAdmission.
- name: KNHK_MESH_ZONE
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
{{- end }}

{{- define "knhk-mesh.node" -}}
{{- $all := .root.Values }}
{{- $own := get $all .kind }}
{{- $release := .root.Release }}
{{- $seed := printf "%s.%s.svc.%s:9000" $release.Name $release.Namespace $all.clusterDomain -}}
name: node
{{ include "knhk-mesh.image" . }}
command: [knhk-mesh, run]
args:
  - --config=/etc/knhk-mesh/config/{{ .kind }}.yaml
  - --name=$(POD_NAME)
  - --data-dir=/var/lib/knhk-mesh/node
  - --seeds={{ prepend $all.seeds $seed | join "," }}
  - --probes={{ ternary "[::]" "0.0.0.0" $all.ipv6 }}:9464
  - --log=json
  {{- if $all.maintenance }}
  - --idle
  {{- end }}
  {{- if .hasTokens }}
  - --http-port={{ $all.agentPort | default 7700 }}
  {{- end }}
  {{- with $all.region }}
  - --region={{ . }}
  {{- end }}
  {{- if eq .kind "lasting" }}
  - --always-on
  - --secret-file=/etc/knhk-mesh/secret
  {{- with $own.level }}
  - --level={{ . }}
  {{- end }}
  {{- else }}
  - --invitation-file=/etc/knhk-mesh/secret/invitation
  {{- end }}
{{- $env := concat (include "knhk-mesh.ownEnv" . | fromYamlArray) $all.extraEnv $own.extraEnv }}
env: {{- include "knhk-mesh.env" $env | nindent 2 }}
{{- with concat $all.envFrom $own.envFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
ports:
  - {name: mesh, containerPort: 9000, protocol: UDP}
  - {name: mesh-tcp, containerPort: 9000, protocol: TCP}
  - {name: metrics, containerPort: 9464, protocol: TCP}
{{- if not $all.maintenance }}
# A node may read a large disk, or wait for an inviter. Its agents start after that.
startupProbe:
  httpGet: {path: /startupz, port: metrics}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 900
livenessProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 2
{{- end }}
resources: {{- toYaml $own.resources | nindent 2 }}
securityContext: {{- toYaml $all.securityContext | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/knhk-mesh}
  - {name: socket, mountPath: /run/knhk-mesh}
  - {name: tmp, mountPath: /tmp}
  - {name: config, mountPath: /etc/knhk-mesh/config, readOnly: true}
  - name: secret
    mountPath: /etc/knhk-mesh/secret
    readOnly: true
    {{- if eq .kind "lasting" }}
    # A node sees only its own key.
    subPathExpr: $(POD_NAME)
    {{- end }}
  {{- with $all.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "knhk-mesh.pod" -}}
{{- $all := .root.Values }}
{{- $own := get $all .kind }}
{{- $name := .root.Release.Name }}
{{- $agents := ternary list $own.agents (not (empty $all.maintenance)) }}
{{- $limited := list }}
{{- range $agents }}
{{- if hasKey . "token" }}
{{- $limited = append $limited . }}
{{- end }}
{{- end }}
{{- $isLasting := eq .kind "lasting" -}}
metadata:
  labels: {{- include "knhk-mesh.selector" . | nindent 4 }}
  {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9464" }}
  {{- $_ := set $annotations "kubectl.kubernetes.io/default-container" "node" }}
  {{- $_ := set $annotations "checksum/config" (include "knhk-mesh.config" . | sha256sum) }}
  annotations: {{- mergeOverwrite $annotations ($own.podAnnotations | default dict) | toYaml | nindent 4 }}
spec:
  serviceAccountName: {{ $name }}{{ ternary "" "-ephemeral" $isLasting }}
  automountServiceAccountToken: false
  # A Service called knhk-mesh would otherwise set variables that begin with KNHK_MESH_.
  enableServiceLinks: false
  terminationGracePeriodSeconds: {{ $all.terminationGracePeriodSeconds }}
  securityContext: {{- toYaml $all.podSecurityContext | nindent 4 }}
  imagePullSecrets: {{- toYaml $all.imagePullSecrets | nindent 4 }}
  nodeSelector: {{- toYaml $own.nodeSelector | nindent 4 }}
  tolerations: {{- toYaml $own.tolerations | nindent 4 }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: {{ $own.whenZonesAreUneven | default "ScheduleAnyway" }}
      labelSelector:
        matchLabels: {{- include "knhk-mesh.selector" . | nindent 10 }}
    - topologyKey: kubernetes.io/hostname
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "knhk-mesh.selector" . | nindent 10 }}
  {{- if $agents }}
  initContainers:
    - restartPolicy: Always
      {{- include "knhk-mesh.node" (dict "root" .root "kind" .kind "hasTokens" $limited) | nindent 6 }}
    {{- range $limited }}
    - {{- include "knhk-mesh.token" (dict "root" $.root "kind" $.kind "agent" .) | nindent 6 }}
    {{- end }}
  containers:
    {{- range $agents }}
    - {{- include "knhk-mesh.agent" (dict "root" $.root "agent" .) | nindent 6 }}
    {{- end }}
  {{- else }}
  containers:
    - {{- include "knhk-mesh.node" . | nindent 6 }}
  {{- end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    - {name: socket, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
    {{- range $limited }}
    - {name: token-{{ .name }}, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
    - {name: tmp-{{ .name }}, emptyDir: {}}
    {{- end }}
    - name: config
      configMap:
        name: {{ $name }}
    - name: secret
      secret:
        secretName: {{ $own.secret | default (printf "%s-%s" $name (ternary "nodes" "invitation" $isLasting)) }}
        defaultMode: 0440
    {{- if not $isLasting }}
    - {name: data, emptyDir: {}}
    {{- end }}
    {{- with $all.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
