{{- include "etch.look" . }}
{{- /* This object also records the choices of _defaults.tpl. An installation on the old volumes needs them too. */}}
{{- $annotations := .Live.tls.peer.secureTransport | ternary (dict "etch/peer-tls" "true") dict }}
{{- if and (or $annotations .Live.compacts) (include "etch.hasDisk" .) }}{{ $_ := set $annotations "helm.sh/resource-policy" "keep" }}{{ end }}
# The pods' first source of variables, so that a variable in the user's ConfigMap or Secret takes precedence.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.defaultVariables" . | fromYaml).configMapRef.name "annotations" $annotations) | nindent 2 }}
data:
  ETCD_DRAIN_TIMEOUT: 20s
  {{- if .Live.compacts }}
  {{- /* An hour is no number of revisions. */}}
  ETCD_AUTO_COMPACTION_RETENTION: {{ eq (toString .Values.autoCompactionMode) "revision" | ternary "0" "1h" | quote }}
  {{- end }}
  {{- /* Replicas could prove nothing. The setting does not depend on their number, so that adding one restarts no member. */}}
  {{- if not (or (include "etch.hasPassword" .) (include "etch.tlsFiles" (list . "peer"))) }}
  ETCD_REPLICA_FEED: any-peer
  {{- end }}
