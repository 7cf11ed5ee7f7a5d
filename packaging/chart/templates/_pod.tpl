{{/* What the members' pods and those of the Jobs have in common, and the members' variables. */}}

{{- define "etch.pod" -}}
{{- $account := .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary (include "etch.fullname" .) "default") -}}
serviceAccountName: {{ $account }}
automountServiceAccountToken: {{ .Values.automountServiceAccountToken | default false }}
# A Service named etcd would give the pod variables that look like flags.
enableServiceLinks: false
{{- $secrets := list }}
{{- range concat (.Values.global | default dict | dig "imagePullSecrets" list) .Values.image.pullSecrets }}
{{- $secrets = append $secrets (kindIs "map" . | ternary . (dict "name" .)) }}
{{- end }}
{{- $security := (include "etch.security" . | fromYaml).pod }}
{{- $given := pick .Values "nodeSelector" "tolerations" "priorityClassName" "hostAliases" "schedulerName" "runtimeClassName" }}
{{- include "etch.fields" (list . (merge (dict "imagePullSecrets" $secrets "securityContext" $security) $given)) }}
{{- end -}}

{{- define "etch.container" -}}
{{- $image := .Values.image -}}
{{- $registry := .Values.global | default dict | dig "imageRegistry" "" | default $image.registry -}}
{{- $version := empty $image.digest | ternary (printf ":%s" ($image.tag | default .Chart.AppVersion)) (printf "@%s" $image.digest) -}}
image: {{ printf "%s%s" (list $registry $image.repository | compact | join "/") $version | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- with (include "etch.security" . | fromYaml).container }}
securityContext: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Takes a dict. Gives its values that are not empty as variables. */}}
{{- define "etch.variables" -}}
{{- range $name, $value := . }}
{{- if $value }}
- name: {{ $name }}
  value: {{ kindIs "float64" $value | ternary ($value | int64) $value | toString | quote }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Takes the root, and "client" or "peer". Gives the paths of its TLS files as YAML; none without a Secret. */}}
{{- define "etch.tlsFiles" -}}
{{- include "etch.look" (first .) -}}
{{- $side := get (first .).Live.tls (last .) -}}
{{- $dir := printf "/etc/etch/%s" (last .) -}}
{{- if and $side.secureTransport (not $side.useAutoTLS) -}}
{{- $ca := $side.caFilename | default ($side.enableAuthentication | ternary "ca.crt" "") -}}
cert: {{ $dir }}/{{ $side.certFilename }}
key: {{ $dir }}/{{ $side.certKeyFilename }}
ca: {{ if $ca }}{{ $dir }}/{{ $ca }}{{ end }}
{{- /* Without a CA, all members have the same certificate. */}}
trusted: {{ $dir }}/{{ $ca | default $side.certFilename }}
{{- end -}}
{{- end -}}

{{/* Takes the root and the names of one or more pods. Gives the variables with which `etcdctl cluster` reaches them. */}}
{{- define "etch.toolVariables" -}}
{{- $root := first . -}}
{{- $urls := list -}}
{{- range rest . }}{{ $urls = append $urls (include "etch.peerURL" (list $root .)) }}{{ end -}}
{{- $files := include "etch.tlsFiles" (list $root "peer") | fromYaml -}}
{{- include "etch.variables" (dict
  "ETCDCTL_PEER_URL" (join "," $urls)
  "ETCDCTL_PEER_CERT" $files.cert
  "ETCDCTL_PEER_KEY" $files.key
  "ETCDCTL_PEER_CACERT" $files.trusted
  "ETCDCTL_INSECURE_SKIP_TLS_VERIFY" (and $root.Live.tls.peer.secureTransport $root.Live.tls.peer.useAutoTLS)
) -}}
{{- end -}}

{{/* The same for the client port of one pod. A certificate may have only the name of the Service. */}}
{{- define "etch.clientVariables" -}}
{{- $root := first . -}}
{{- $files := include "etch.tlsFiles" (list $root "client") | fromYaml -}}
{{- include "etch.variables" (dict
  "ETCDCTL_ENDPOINTS" (list (include "etch.clientURL" .) (and $files.cert $root.Values.service.enabled (include "etch.serviceURL" $root)) | compact | join ",")
  "ETCDCTL_CERT" (and $files.ca $files.cert)
  "ETCDCTL_KEY" (and $files.ca $files.key)
  "ETCDCTL_CACERT" $files.trusted
  "ETCDCTL_INSECURE_SKIP_TLS_VERIFY" (and $root.Values.auth.client.secureTransport $root.Values.auth.client.useAutoTLS)
) -}}
{{- end -}}

{{- define "etch.extraVariables" -}}
{{ tpl (kindIs "string" .Values.extraEnvVars | ternary .Values.extraEnvVars (toYaml .Values.extraEnvVars)) . }}
{{- end -}}

{{/* The names of all variables that the user gives, as far as they can be seen. */}}
{{- define "etch.givenVariables" -}}
{{- $names := dict }}
{{- range include "etch.extraVariables" . | fromYamlArray }}{{ $_ := set $names .name true }}{{ end }}
{{- range $kind, $name := dict "ConfigMap" .Values.extraEnvVarsCM "Secret" .Values.extraEnvVarsSecret }}
{{- if $name }}
{{- range lookup "v1" $kind (include "etch.namespace" $) (tpl $name $) | dig "data" dict | keys }}{{ $_ := set $names . true }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $names }}
{{- end -}}

{{/* Where clients need certificates, the server refuses a console without TLS. */}}
{{- define "etch.consoleURL" -}}
{{- $client := include "etch.tlsFiles" (list . "client") | fromYaml -}}
{{- printf "%s://127.0.0.1:%d" (empty $client.ca | ternary "http" "https") (int .Values.containerPorts.console) -}}
{{- end -}}

{{- define "etch.serverVariables" -}}
{{- $v := .Values -}}
{{- $scheme := include "etch.scheme" (list . "client") -}}
{{- $token := $v.auth.token -}}
{{- $client := include "etch.tlsFiles" (list . "client") | fromYaml -}}
{{- include "etch.variables" (dict
  "ETCD_NAME" "$(POD_NAME)"
  "ETCD_DATA_DIR" "/bitnami/etcd/data"
  "ETCD_AUTO_JOIN_INIT" (include "etch.foundsItself" .)
  "ETCDCTL_ENABLE_AUTH" (include "etch.hasPassword" .)
  "ETCD_AUTO_JOIN_FILE" "/etc/etch/members/list"
  "ETCD_AUTO_JOIN_PASSWORD_FILE" (and (include "etch.hasPassword" .) (printf "/etc/etch/password/%s" (include "etch.passwordKey" .)))
  "ETCD_AUTO_JOIN_CERT" (and $client.ca $client.cert)
  "ETCD_AUTO_JOIN_KEY" (and $client.ca $client.key)
  "ETCD_AUTO_JOIN_CACERT" $client.trusted
  "ETCD_INITIAL_ADVERTISE_PEER_URLS" (include "etch.peerURL" (list . "$(POD_NAME)"))
  "ETCD_ADVERTISE_CLIENT_URLS" (include "etch.clientURL" (list . "$(POD_NAME)"))
  "ETCD_LISTEN_PEER_URLS" (printf "%s://0.0.0.0:%d" (include "etch.scheme" (list . "peer")) (int $v.containerPorts.peer))
  "ETCD_LISTEN_CLIENT_URLS" (printf "%s://0.0.0.0:%d" $scheme (int $v.containerPorts.client))
  "ETCD_LISTEN_METRICS_URLS" (printf "http://0.0.0.0:%d" (int $v.containerPorts.metrics))
  "ETCD_LISTEN_CONSOLE_URLS" (and $v.console.enabled (include "etch.consoleURL" .))
  "ETCD_AUTH_TOKEN" (and (include "etch.hasTokenKey" .) (printf "jwt,priv-key=/etc/etch/token/%s,sign-method=%s,ttl=%s" $token.privateKey.filename $token.signMethod $token.ttl))
  "ETCD_AUTO_COMPACTION_MODE" $v.autoCompactionMode
  "ETCD_AUTO_COMPACTION_RETENTION" (eq (toString $v.autoCompactionRetention) "0" | ternary "0" $v.autoCompactionRetention)
  "ETCD_DRAIN_TIMEOUT" (and (not (kindIs "invalid" $v.drainTimeoutSeconds)) (printf "%ds" (int $v.drainTimeoutSeconds)))
  "ETCD_LOG_LEVEL" (empty $v.image.debug | ternary $v.logLevel "debug")
) -}}
{{- range $name, $prefix := dict "client" "ETCD_" "peer" "ETCD_PEER_" }}
{{- $side := get $.Live.tls $name }}
{{- $files := include "etch.tlsFiles" (list $ $name) | fromYaml }}
{{- include "etch.variables" (dict
  (print $prefix "AUTO_TLS") (and $side.secureTransport $side.useAutoTLS)
  (print $prefix "CERT_FILE") $files.cert
  (print $prefix "KEY_FILE") $files.key
  (print $prefix "TRUSTED_CA_FILE") (eq $name "peer" | ternary $files.trusted $files.ca)
  (print $prefix "CLIENT_CERT_AUTH") (and $files.cert $side.enableAuthentication)
) }}
{{- end }}
{{- if include "etch.tlsFiles" (list . "peer") }}
{{- /* The Jobs have a member's certificate but no name in DNS, so its names are checked against a member's instead. */}}
{{- $given := include "etch.givenVariables" . | fromYaml }}
{{- $hosts := list }}
{{- /* One certificate serves all pods, unless the user names others. A list by replicaCount would restart pods. */}}
{{- range until (empty $given.ETCD_PEER_CERT_FILE | ternary 1 9) }}
{{- $hosts = append $hosts (printf "%s-%d.%s" (include "etch.fullname" $) . (include "etch.domain" $)) }}
{{- end }}
{{- include "etch.variables" (dict
  "ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION" true
  "ETCD_PEER_CERT_ALLOWED_HOSTNAME" (and (not $given.ETCD_PEER_CERT_ALLOWED_CN) (not $given.ETCD_PEER_CERT_ALLOWED_HOSTNAME) (join "," $hosts))
) }}
{{- end }}
{{- if $v.archive.url }}
{{- include "etch.variables" (dict
  "ETCD_ARCHIVE_URL" $v.archive.url
  "ETCD_ARCHIVE_KEY_FILE" (and $v.archive.keySecret "/etc/etch/archive/archive.key")
  "ETCD_ARCHIVE_UNENCRYPTED" $v.archive.unencrypted
  "ETCD_ARCHIVE_INSTANCE_CREDENTIALS" $v.archive.instanceCredentials
  "ETCD_ARCHIVE_READ_ONLY" $v.archive.readOnly
  "ETCD_ARCHIVE_SINGLE_WRITER" $v.archive.singleWriter
  "AWS_REGION" $v.archive.region
  "AWS_ENDPOINT_URL" $v.archive.endpoint
) }}
{{- end }}
{{- end -}}

{{/* The Secrets that members mount, by their directories in /etc/etch. */}}
{{- define "etch.secrets" -}}
{{- if include "etch.hasPassword" . }}
password: {{ include "etch.passwordSecret" . | quote }}
{{- end }}
{{- if include "etch.hasTokenKey" . }}
token: {{ include "etch.tokenSecret" . | quote }}
{{- end }}
{{- range $name := list "client" "peer" }}
{{- if include "etch.tlsFiles" (list $ $name) }}
{{ $name }}: {{ tpl (get $.Live.tls $name).existingSecret $ | required (printf "auth.%s.secureTransport needs auth.%s.existingSecret" $name $name) | quote }}
{{- end }}
{{- end }}
{{- if and .Values.archive.url .Values.archive.keySecret }}
archive: {{ tpl .Values.archive.keySecret . | quote }}
{{- end }}
{{- end -}}

{{/* All variables of a member. */}}
{{- define "etch.environment" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- /* A variable of extraEnvVars takes the place of the chart's, since a name must not be there twice. */}}
{{- $extra := list }}
{{- $given := dict }}
{{- range include "etch.extraVariables" . | fromYamlArray }}
{{- if eq .name "POD_NAME" }}
{{- if not (or (eq (dig "valueFrom" "fieldRef" "fieldPath" "" .) "metadata.name") (eq (toString .value) "$(MY_POD_NAME)")) }}
{{- fail "POD_NAME must be the pod's name: rename it in extraEnvVars" }}
{{- end }}
{{- else if ne .name "ETCD_AUTO_JOIN" }}{{ $_ := set $given .name true }}{{ $extra = append $extra . }}{{ end }}
{{- end }}
{{- range $name, $source := dict
  "MY_POD_IP" "valueFrom: {fieldRef: {fieldPath: status.podIP}}"
  "MY_POD_NAME" "valueFrom: {fieldRef: {fieldPath: metadata.name}}"
  "MY_STS_NAME" (printf "value: %q" (include "etch.fullname" .))
}}
{{- if not (hasKey $given $name) }}
- {name: {{ $name }}, {{ $source }}}
{{- end }}
{{- end }}
{{- range print (include "etch.serverVariables" .) (include "etch.toolVariables" (list . "$(POD_NAME)")) | fromYamlArray }}
{{- if not (hasKey $given .name) }}
- {name: {{ .name }}, value: {{ quote .value }}}
{{- end }}
{{- end }}
{{- with $extra }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end -}}

{{/* An entry of envFrom. It is optional, because a rollback can delete the ConfigMap before it replaces the pods. */}}
{{- define "etch.defaultVariables" -}}
configMapRef: {name: {{ include "etch.fullname" . }}-default-variables, optional: true}
{{- end -}}

{{/* After the drain, a stop needs up to 7 s for running calls, and some time for the archive and the database. */}}
{{- define "etch.gracePeriod" -}}
{{- $drain := kindIs "invalid" .Values.drainTimeoutSeconds | ternary 20 .Values.drainTimeoutSeconds -}}
{{- tpl (.Values.terminationGracePeriodSeconds | default (add $drain 20) | toString) . -}}
{{- end -}}

{{- define "etch.probes" -}}
{{- $v := .Values }}
{{- range $probe, $path := dict "startupProbe" "/livez" "livenessProbe" "/livez" "readinessProbe" "/readyz" }}
{{- if (get $v $probe).enabled }}
{{ $probe }}:
  httpGet: {port: metrics, path: {{ $path }}}
  {{- omit (get $v $probe) "enabled" | toYaml | nindent 2 }}
{{- end }}
{{- end }}
{{- end -}}
