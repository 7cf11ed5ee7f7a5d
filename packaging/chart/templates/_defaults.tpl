{{/*
The defaults that only a new release gets: TLS between the members, and automatic compaction. In a cluster that exists,
TLS would need a stop, and compaction would delete history. default-variables.yaml records what the release has.
*/}}

{{/* Not empty if the release is known to have neither pods nor volumes. */}}
{{- define "etch.isNew" -}}
{{- /* Nothing tells whether a volume of extraVolumes has data. */}}
{{- $hasOwnDisk := and (not .Values.persistence.enabled) (include "etch.hasDisk" .) }}
{{- if and .Live.isVisible (not (or .Live.set .Live.headless $hasOwnDisk)) }}
{{- $prefixes := dict "Pod" (list "") "PersistentVolumeClaim" (list "data-") }}
{{- range .Values.extraVolumeClaimTemplates }}
{{- $_ := set $prefixes "PersistentVolumeClaim" (append $prefixes.PersistentVolumeClaim (print (tpl (dig "metadata" "name" "" .) $) "-")) }}
{{- end }}
{{- $name := include "etch.fullname" . }}
{{- $isNew := true }}
{{- range $kind, $list := $prefixes }}
{{- range $object := (lookup "v1" $kind (include "etch.namespace" $) "").items }}
{{- /* Without disks, a terminating pod takes its data with it. */}}
{{- $isLeaving := and (eq $kind "Pod") $object.metadata.deletionTimestamp (not (include "etch.hasDisk" $)) }}
{{- range $list }}
{{- if and (not $isLeaving) (regexMatch (printf "^%s-[0-9]+$" (print . $name | regexQuoteMeta)) $object.metadata.name) }}{{ $isNew = false }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- if $isNew }}true{{ end }}
{{- end }}
{{- end -}}

{{/* Sets .Live.compacts, and completes .Live.tls.peer. */}}
{{- define "etch.chooseDefaults" -}}
{{- $record := dict }}
{{- if not .Live.isForeign }}{{ $record = lookup "v1" "ConfigMap" (include "etch.namespace" .) (include "etch.defaultVariables" . | fromYaml).configMapRef.name }}{{ end }}
{{- $isNew := include "etch.isNew" . | empty | not }}
{{- $_ := set .Live "compacts" (or $isNew (hasKey (dig "data" dict $record) "ETCD_AUTO_COMPACTION_RETENTION")) }}

{{- $peer := .Live.tls.peer }}
{{- if kindIs "invalid" $peer.secureTransport }}
{{- $hasTLS := or $isNew (eq (dig "metadata" "annotations" "etch/peer-tls" "" $record) "true") }}
{{- /* The user who sets up the peer port with variables decides about its TLS too. */}}
{{- range $name, $_ := include "etch.givenVariables" . | fromYaml }}
{{- if and $isNew (regexMatch "^ETCD_(PEER_.*|.*_PEER_URLS|CERTS_DIR)$" $name) }}{{ $hasTLS = false }}{{ end }}
{{- end }}
{{- $_ := set $peer "secureTransport" $hasTLS }}
{{- end }}
{{- /* Each `helm template` would generate another certificate. */}}
{{- if and .Live.isVisible $peer.secureTransport (not (or $peer.useAutoTLS $peer.existingSecret)) }}
{{- $_ := mergeOverwrite $peer (dict
  "isGenerated" true
  "existingSecret" (include "etch.generatedPeerSecret" .)
  "enableAuthentication" true
  "certFilename" "cert.pem"
  "certKeyFilename" "key.pem"
  "caFilename" "ca.crt"
) }}
{{- end }}
{{- end -}}
