# The pods' host names. They must resolve before a pod is ready, since it gets ready by joining the others.
apiVersion: v1
kind: Service
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.headless" .) "annotations" .Values.service.headless.annotations) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "etch.serviceSelector" . | nindent 4 }}
  ports:
    {{- range list "client" "peer" "metrics" }}
    {{- /* SRV records have these names. */}}
    {{- $name := and (ne . "metrics") (get $.Values.service (print . "PortNameOverride")) }}
    {{- if and $name (eq (include "etch.scheme" (list $ .)) "https") }}{{ $name = print $name "-ssl" }}{{ end }}
    - {name: {{ $name | default . }}, port: {{ get $.Values.containerPorts . }}, targetPort: {{ . }}}
    {{- end }}
{{- with .Values.service }}
{{- if .enabled }}
---
apiVersion: v1
kind: Service
metadata: {{- include "etch.metadata" (dict "root" $ "annotations" .annotations) | nindent 2 }}
spec:
  {{- include "etch.fields" (list $ (pick . "type" "clusterIP" "externalIPs" "sessionAffinity" "sessionAffinityConfig")) | indent 2 }}
  {{- if and .externalTrafficPolicy (ne .type "ClusterIP") }}
  externalTrafficPolicy: {{ .externalTrafficPolicy }}
  {{- end }}
  {{- if eq .type "LoadBalancer" }}
  {{- include "etch.fields" (list $ (pick . "loadBalancerIP" "loadBalancerClass" "loadBalancerSourceRanges")) | indent 2 }}
  {{- end }}
  selector: {{- include "etch.serviceSelector" $ | nindent 4 }}
  ports:
    - name: {{ .clientPortNameOverride | default "client" }}
      port: {{ .ports.client }}
      targetPort: client
      {{- with and (ne .type "ClusterIP") (or .nodePorts.client .nodePorts.clientPort) }}
      nodePort: {{ . }}
      {{- end }}
    {{- with .extraPorts }}{{ tpl (toYaml .) $ | nindent 4 }}{{ end }}
{{- end }}
{{- end }}
