{{- $it := dict "root" . "kind" "ephemeral" }}
{{- $scaling := .Values.ephemeral.autoscaling }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-ephemeral
  labels: {{- include "knhk-mesh.selector" $it | nindent 4 }}
spec:
  {{- if not (or $scaling.enabled (kindIs "invalid" .Values.ephemeral.replicas)) }}
  replicas: {{ .Values.ephemeral.replicas }}
  {{- end }}
  selector:
    matchLabels: {{- include "knhk-mesh.selector" $it | nindent 6 }}
  template: {{- include "knhk-mesh.pod" $it | nindent 4 }}
{{- if and $scaling.enabled ($scaling.backlog).queues }}
{{- $backlog := $scaling.backlog }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ .Release.Name }}-ephemeral
spec:
  scaleTargetRef:
    name: {{ .Release.Name }}-ephemeral
  minReplicaCount: {{ $scaling.minReplicas }}
  maxReplicaCount: {{ $scaling.maxReplicas }}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: {{ required "set ephemeral.autoscaling.backlog.prometheus to the URL of your Prometheus" $backlog.prometheus | trimSuffix "/" | quote }}
        query: |- {{- include "knhk-mesh.backlog" . | nindent 10 }}
        threshold: {{ $backlog.tasksPerPod | default 1 | quote }}
        # Without a leader the query has no result, and the number of pods has to stay as it is.
        ignoreNullValues: "false"
        {{- with $backlog.authModes }}
        authModes: {{ quote . }}
        {{- end }}
      {{- with $backlog.authenticationRef }}
      authenticationRef: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- else if $scaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}-ephemeral
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ .Release.Name }}-ephemeral
  minReplicas: {{ $scaling.minReplicas }}
  maxReplicas: {{ $scaling.maxReplicas }}
  metrics: {{- toYaml $scaling.metrics | nindent 4 }}
{{- end }}
