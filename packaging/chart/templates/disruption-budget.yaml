{{- if .Values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "etch.metadata" (dict "root" .) | nindent 2 }}
spec:
  {{- /* A majority of one pod would block every drain of its node. */}}
  {{- $isAlone := and (eq (int .Values.replicaCount) 1) (eq (toString .Values.pdb.minAvailable) "51%") }}
  {{- /* A template takes the number 0 for an empty value. */}}
  {{- if or .Values.pdb.maxUnavailable (eq (toString .Values.pdb.maxUnavailable) "0") }}
  maxUnavailable: {{ .Values.pdb.maxUnavailable }}
  {{- else if or $isAlone (not .Values.pdb.minAvailable) }}
  maxUnavailable: 1
  {{- else }}
  minAvailable: {{ .Values.pdb.minAvailable }}
  {{- end }}
  selector:
    matchLabels: {{- include "etch.selector" . | nindent 6 }}
{{- end }}
