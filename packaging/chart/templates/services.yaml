# The pods' host names. They must resolve before a pod is ready, since it gets ready by joining the others.
apiVersion: v1
kind: Service
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.headless" .) "annotations" .Values.service.headless.annotations) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "etch.selector" . | nindent 4 }}
  ports:
    {{- range list "client" "peer" "metrics" }}
    - {name: {{ . }}, port: {{ get $.Values.containerPorts . }}, targetPort: {{ . }}}
    {{- end }}
{{- with .Values.service }}
{{- if .enabled }}
---
apiVersion: v1
kind: Service
metadata: {{- include "etch.metadata" (dict "root" $ "annotations" .annotations) | nindent 2 }}
spec:
  {{- include "etch.fields" (list $ (pick . "type" "clusterIP" "externalIPs" "loadBalancerIP" "loadBalancerClass" "loadBalancerSourceRanges")) | indent 2 }}
  selector: {{- include "etch.selector" $ | nindent 4 }}
  ports:
    - name: {{ .clientPortNameOverride | default "client" }}
      port: {{ .ports.client }}
      targetPort: client
      {{- if and .nodePorts.client (ne .type "ClusterIP") }}
      nodePort: {{ .nodePorts.client }}
      {{- end }}
{{- end }}
{{- end }}
