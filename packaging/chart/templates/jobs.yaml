{{- /* Takes a dict of `root`, `args` of `etcdctl cluster`, and optionally `isClient`, `record` and the `pods` to ask. */ -}}
{{- define "etch.jobPod" -}}
{{- $root := .root }}
{{- $v := $root.Values }}
{{- $first := printf "%s-0" (include "etch.fullname" $root) }}
{{- $secrets := include "etch.secrets" $root | fromYaml }}
{{- $secrets = empty .isClient | ternary (pick $secrets "peer") (pick $secrets "peer" "client" "password") -}}
metadata:
  {{- include "etch.fields" (list $root (dict
    "labels" (merge (include "etch.jobSelector" $root | fromYaml) (dig "podLabels" dict $v.init) $v.podLabels $v.commonLabels)
    "annotations" (merge dict (dig "podAnnotations" dict $v.init) $v.podAnnotations)
  )) | indent 2 }}
spec:
  {{- include "etch.pod" $root | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: {{ first .args }}
      {{- include "etch.container" $root | nindent 6 }}
      {{- $password := and $secrets.password (printf "--password-file=/etc/etch/password/%s" (include "etch.passwordKey" $root)) }}
      command: {{ concat (list "etcdctl" "cluster") .args (list $password) | compact | toJson }}
      {{- $env := include "etch.toolVariables" (prepend (.pods | default (list $first)) $root) }}
      {{- if .isClient }}{{ $env = print $env (include "etch.clientVariables" (list $root $first)) }}{{ end }}
      env: {{- fromYamlArray $env | uniq | toYaml | nindent 8 }}
      resources: {{ $v.init.resources | default dict | toJson }}
      volumeMounts:
        {{- range $dir, $_ := $secrets }}
        - {name: {{ $dir }}, mountPath: /etc/etch/{{ $dir }}, readOnly: true}
        {{- end }}
        {{- if .record }}
        - {name: founding, mountPath: /etc/etch/founding, readOnly: true}
        {{- end }}
  volumes:
    {{- /* A rollback must not wait for a Secret that it has yet to bring back. */}}
    {{- range $dir, $secret := $secrets }}
    - {name: {{ $dir }}, secret: {secretName: {{ quote $secret }}, defaultMode: {{ include "etch.secretMode" $root }}, optional: {{ eq (first $.args) "shrink" }}}}
    {{- end }}
    {{- with .record }}
    - {name: founding, configMap: {name: {{ . }}, optional: true}}
    {{- end }}
{{- end -}}

{{- include "etch.look" . }}
{{- $v := .Values }}
{{- $live := .Live }}
{{- $record := printf "%s-founding" (include "etch.fullname" .) }}
{{- $job := "none" }}

{{- if and $live.mayFound $v.init.enabled $v.replicaCount (not (include "etch.foundsItself" .)) }}
{{- $job = include "etch.jobName" (list . (print "init-" .Release.Revision)) }}
---
# Creates the cluster. It is no hook: `helm install --wait` would wait for the pods, and they for the hook.
# With `helm template` its name never changes, so it runs once. If it is refused as immutable, set init.enabled=false.
apiVersion: batch/v1
kind: Job
metadata: {{- include "etch.metadata" (dict "root" . "name" $job) | nindent 2 }}
spec:
  template:
    {{- include "etch.jobPod" (dict "root" . "record" (and $live.isVisible $record) "args" (list
      "init" "--wait-timeout=1h"
      (and $live.isVisible "--unless-exists=/etc/etch/founding/closed")
      (and (include "etch.hasPassword" .) "--enable-auth")
      (and $v.init.fromArchive (print "--from-archive=" $v.init.fromArchive))
      (and $v.init.timeline (print "--timeline=" (int $v.init.timeline)))
      (and $v.init.confirmMove "--confirm-move")
      (and $v.init.empty "--empty")
    )) | nindent 4 }}
{{- end }}

{{- $isNew := and $live.isVisible $live.mayFound (not $live.hasClaims) }}
{{- if and (include "etch.hasPassword" .) (dig "check" true $v.auth.rbac) $v.replicaCount (not $isNew) (not (include "etch.lacksJobNames" .)) }}
{{- $pod := include "etch.jobPod" (dict "root" . "isClient" true "args" (list "check-auth" "--wait-timeout=1h" "--dial-timeout=5s")) }}
{{- /* A new name runs it again. Three digits of the password's hash are too few to confirm a guess. */}}
{{- $inputs := print $pod .Release.Revision (toString $v.auth.rbac.rootPassword | sha256sum | trunc 3) }}
---
# The users are in the data, which no template can read. This Job fails if they are not as the values say.
apiVersion: batch/v1
kind: Job
metadata: {{- include "etch.metadata" (dict "root" . "name" (include "etch.jobName" (list . (print "auth-" (sha256sum $inputs | trunc 8))))) | nindent 2 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}

{{- /* A rollback applies stored objects and passes all checks, but it runs hooks. Other tools would apply them at once. */}}
{{- if $live.isVisible }}
{{- $closed := dict "closed" "This release may have had a cluster, so no Job founds another." }}
{{- $when := "pre-install,pre-upgrade" }}
{{- /* The record cannot come before its namespace. */}}
{{- range $live.extras }}
{{- if and (eq .kind "Namespace") (not $live.record) (not $live.headless) }}{{ $when = "post-install,post-upgrade" }}{{ end }}
{{- end }}
{{- range list (list "pre-rollback" $closed) (list $when ($live.mayFound | ternary (dict "job" $job) $closed)) }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "etch.metadata" (dict "root" $ "name" $record "annotations" (dict "helm.sh/hook" (first .))) | nindent 2 }}
data: {{ last . | toJson }}
{{- end }}

{{- $temporary := dict "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $kept := list }}
{{- range until (include "etch.members" . | int) }}{{ $kept = append $kept (printf "%s-%d" (include "etch.fullname" $) .) }}{{ end }}
{{- /* The hook also asks the next two pods. If the kept pods are down while those run, the hook must fail. */}}
{{- $asked := $kept }}
{{- range untilStep (len $kept) (add (len $kept) 2 | int) 1 }}{{ $asked = append $asked (printf "%s-%d" (include "etch.fullname" $) .) }}{{ end }}
{{- /* No revision knows from how many pods it will be rolled back to, so each has that hook. */}}
{{- range list (and $kept "pre-rollback") (and (include "etch.shrinks" .) "pre-upgrade") | compact }}
---
# A member leaves the cluster before its pod goes. Otherwise it would keep its vote, and count as a failed member.
apiVersion: batch/v1
kind: Job
metadata: {{- include "etch.metadata" (dict "root" $ "name" (include "etch.jobName" (list $ "shrink")) "annotations" (merge (dict "helm.sh/hook" .) $temporary)) | nindent 2 }}
spec:
  backoffLimit: 1
  # Less than Helm's default timeout, so that a pod that starts late removes no member after Helm has given up.
  activeDeadlineSeconds: 280
  template:
    {{- /* A rollback may be what makes the pods run again. */}}
    {{- include "etch.jobPod" (dict "root" $ "isClient" true "pods" $asked "args" (list
      "shrink" "--wait-timeout=1m" (print "--keep=" (join "," $kept))
      (and (eq . "pre-rollback") "--if-running")
    )) | nindent 4 }}
{{- end }}

{{- if and $live.mayFound $live.set (not $live.set.isOrphaned) (ne (dig "spec" "persistentVolumeClaimRetentionPolicy" "whenDeleted" "" $live.set) "Delete") }}
---
# A rollout waits for each pod, and no pod is ready before all run. So a corrected first installation needs all pods
# replaced at once: this hook deletes the StatefulSet, and the upgrade creates it again. The claims stay.
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "etch.metadata" (dict "root" . "annotations" (merge (dict "helm.sh/hook" "pre-upgrade") $temporary)) | nindent 2 }}
spec: {{ set (deepCopy $live.set.spec) "replicas" 0 | toJson }}
{{- end }}
{{- end }}
