{{- /* The default NetworkPolicy. A peer has all rights without a login, so only the release's own pods may reach its port. */ -}}

{{- /* The rule of ingress for the peer port, as JSON. */ -}}
{{- define "etch.peerRule" -}}
{{- $from := list }}
{{- range list "etch.serviceSelector" "etch.jobSelector" "etch.replicaSelector" }}
{{- $from = append $from (dict "podSelector" (dict "matchLabels" (include . $ | fromYaml))) }}
{{- end }}
{{- dict "ports" (list (dict "port" (int .Values.containerPorts.peer))) "from" $from | toJson }}
{{- end -}}

{{- /* Not empty if the values leave the policies to the chart, and network-policy.yaml renders none. */ -}}
{{- define "etch.wantsPeerPolicy" -}}
{{- if and (kindIs "invalid" (.Values.networkPolicy).enabled) (not (include "etch.wantsFullPolicy" .)) }}true{{ end }}
{{- end -}}

{{- /* The name of a policy of the user's that limits who reaches the members. A new policy of the chart would undo that limit.
Empty if the release has its policy already, which may be the only one that admits peers and clients. */ -}}
{{- define "etch.otherIngressPolicy" -}}
{{- $own := lookup "networking.k8s.io/v1" "NetworkPolicy" (include "etch.namespace" .) (include "etch.peerPolicy" .) }}
{{- $labels := (include "etch.setSpec" . | fromYaml).spec.template.metadata.labels }}
{{- $policies := list }}
{{- range (lookup "networking.k8s.io/v1" "NetworkPolicy" (include "etch.namespace" .) "").items }}
{{- if ne .metadata.name (include "etch.peerPolicy" $) }}{{ $policies = append $policies . }}{{ end }}
{{- end }}
{{- $other := "" }}
{{- range concat $policies .Live.extras }}
{{- if and (eq .kind "NetworkPolicy") (has "Ingress" ((.spec).policyTypes | default (list "Ingress"))) (include "etch.selects" (list . $labels)) }}
{{- $other = .metadata.name }}
{{- end }}
{{- end }}
{{- if not (include "etch.isOwned" (list . $own)) }}{{ $other }}{{ end }}
{{- end -}}

{{- include "etch.look" . }}
{{- if and (include "etch.wantsPeerPolicy" .) (not (include "etch.otherIngressPolicy" .)) }}
{{- $ports := .Values.containerPorts }}
{{- $peer := int $ports.peer }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.peerPolicy" .)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "etch.serviceSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - {{ include "etch.peerRule" . }}
    # All other ports stay open. Some network plugins ignore endPort, so the ports of the chart are listed too.
    - ports:
        - {port: {{ $ports.client }}}
        - {port: {{ $ports.metrics }}}
        - {port: 1, endPort: {{ sub $peer 1 }}}
        {{- if lt $peer 65535 }}
        - {port: {{ add1 $peer }}, endPort: 65535}
        {{- end }}
        - {protocol: UDP}
    {{- with (.Values.networkPolicy).extraIngress }}{{ tpl (toYaml .) $ | nindent 4 }}{{ end }}
{{- end }}
