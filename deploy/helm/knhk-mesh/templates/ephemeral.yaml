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
{{- if $scaling.enabled }}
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
