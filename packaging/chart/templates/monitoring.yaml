{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "etch.metadata" (dict "root" $ "labels" .additionalLabels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "etch.selector" $ | nindent 6 }}
  # Only the headless Service has this port, and it also has the pods that are not ready.
  endpoints:
    - port: metrics
      interval: {{ .interval }}
      # The alerts need one job for each cluster, with the word etch in its name.
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "etch.namespace" $ }}/{{ include "etch.fullname" $ }}/etch}
    {{- if ($.Values.readReplicas).count }}
    - port: replica-metrics
      interval: {{ .interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "etch.namespace" $ }}/{{ include "etch.fullname" $ }}/etch-replicas}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "etch.metadata" (dict "root" $ "namespace" .namespace "labels" .additionalLabels) | nindent 2 }}
spec:
  {{- if .rules }}
  groups:
    - name: {{ include "etch.fullname" $ }}
      rules: {{- tpl (toYaml .rules) $ | nindent 8 }}
  {{- else }}
  {{- $.Files.Get "files/alerts.yaml" | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}
