# The pods' first source of variables, so that a variable in the user's ConfigMap or Secret takes precedence.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.defaultVariables" . | fromYaml).configMapRef.name) | nindent 2 }}
data:
  ETCD_DRAIN_TIMEOUT: 20s
