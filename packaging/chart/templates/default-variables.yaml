# The pods' first source of variables, so that a variable in the user's ConfigMap or Secret takes precedence.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.defaultVariables" . | fromYaml).configMapRef.name) | nindent 2 }}
data:
  ETCD_DRAIN_TIMEOUT: 20s
  {{- /* Replicas could prove nothing. The setting does not depend on their number, so that adding one restarts no member. */}}
  {{- if not (or (include "etch.hasPassword" .) (include "etch.tlsFiles" (list . "peer"))) }}
  ETCD_REPLICA_FEED: any-peer
  {{- end }}
