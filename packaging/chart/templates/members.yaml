# Members read this list again when it changes, so scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "etch.metadata" (dict "root" . "name" (printf "%s-members" (include "etch.fullname" .))) | nindent 2 }}
data:
  list: |
    {{- range until (include "etch.members" . | int) }}
    {{- $pod := printf "%s-%d" (include "etch.fullname" $) . }}
    {{ $pod }}={{ include "etch.peerURL" (list $ $pod) }}
    {{- end }}
