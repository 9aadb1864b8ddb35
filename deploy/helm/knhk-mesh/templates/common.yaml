apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  {{- range $kind := list "lasting" "ephemeral" }}
  {{ $kind }}.yaml: |
    {{- include "knhk-mesh.config" (dict "root" $ "kind" $kind) | nindent 4 }}
  {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  annotations: {{- toYaml .Values.serviceAccount.annotations | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-ephemeral
  annotations: {{- dig "serviceAccount" "annotations" dict .Values.ephemeral | toYaml | nindent 4 }}
