{{- $it := dict "root" . "kind" "lasting" }}
{{- if lt (int .Values.lasting.replicas) 3 }}
{{- fail "lasting.replicas has to be at least 3, so that a lost disk loses no claim or task" }}
{{- end }}
# Its name is the seed. A node becomes ready only after it has met the others.
{{- /* With an empty disk it is unready until it has its data, so the others have to find it before. */}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "knhk-mesh.selector" $it | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "knhk-mesh.selector" $it | nindent 4 }}
  ports:
    - {name: mesh, port: 9000, protocol: UDP}
    - {name: mesh-tcp, port: 9000, protocol: TCP}
    - {name: metrics, port: 9464, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "knhk-mesh.selector" $it | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.lasting.replicas }}
  podManagementPolicy: Parallel
  # A voter that has returned catches up before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "knhk-mesh.selector" $it | nindent 6 }}
  template: {{- include "knhk-mesh.pod" $it | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.lasting.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "knhk-mesh.volumeSize" . }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "knhk-mesh.selector" $it | nindent 6 }}
