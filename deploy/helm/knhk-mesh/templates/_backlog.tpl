{{/*
The query of docs/FLEETS.md for the queues of `ephemeral.autoscaling.backlog`; takes the root.
deploy/prometheus/rules_test.yml tests what it returns.
*/}}
{{- define "knhk-mesh.backlog" -}}
{{- $backlog := .Values.ephemeral.autoscaling.backlog }}
{{- $scope := $backlog.scope | default "mesh" }}
{{- if not (has $scope (list "mesh" "region")) }}
{{- fail "ephemeral.autoscaling.backlog.scope has to be mesh or region" }}
{{- end }}
{{- /* In the other topologies, the leader of the mesh also has the queues of the region. */}}
{{- if not (has .Values.config.topology (list "multi_region_leaders" "hierarchical")) }}
{{- $scope = "mesh" }}
{{- end }}
{{- $labels := "" }}
{{- if eq $scope "region" }}
{{- $labels = printf ", mesh_region=%q" (required "set region, to scale by its queues" .Values.region) }}
{{- end }}
{{- with $backlog.selector }}
{{- $labels = print $labels ", " . }}
{{- end }}
{{- $queues := list }}
{{- range $backlog.queues }}
{{- $queues = append $queues (toString . | regexQuoteMeta) }}
{{- end -}}
(
  sum(max by (mesh_task_queue, mesh_task_state) (
    mesh_task_count{mesh_task_queue=~{{ join "|" $queues | quote }}, mesh_task_state=~"ready|held"{{ $labels }}})) > 0
  or clamp_max(sum(mesh_task_count{mesh_task_queue="other", mesh_task_state=~"ready|held"{{ $labels }}}), 1)
  or vector(0)
) and on () mesh_leader_active{mesh_scope={{ quote $scope }}{{ $labels }}} > 0
{{- end }}
