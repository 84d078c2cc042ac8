{{/*
Derives a credential from the secret, as laila/trust/authorities.py does. Helm has SHA-256 and X.509, but
no function for HMAC or for public keys. All keys are passed in hex.
*/}}
{{- define "laila.credential" -}}
{{- $key := include "laila.hmac" (list (printf "%x" "laila peering authority, version 1") .secret) -}}
{{- $seeds := dict -}}
{{- range list "ed25519" "write" "read" "named" -}}
  {{- $_ := include "laila.hmac" (list $key (printf "%s seed\x01" .)) | set $seeds . -}}
{{- end -}}
{{- $public := print (include "laila.publicKey" $seeds.ed25519) "." (include "laila.publicKey" $seeds.write) -}}
{{- if has .name (list "read" "write") -}}
  laila-{{ .name }}.{{ $public }}.{{ get $seeds .name }}
{{- else -}}
  {{- $writable := .grants.write | default list | uniq | sortAlpha -}}
  {{- $grants := list -}}
  {{- $keys := list -}}
  {{- range .grants.read | default list | uniq | sortAlpha -}}
    {{- if not (has . $writable) -}}
      {{- $grants = append $grants (print "r=" .) -}}
      {{- $keys = include "laila.hmac" (list $seeds.write (print "application " .)) | include "laila.publicKey" | append $keys -}}
    {{- end -}}
  {{- end -}}
  {{- range $writable -}}
    {{- $grants = append $grants (print "w=" .) -}}
    {{- $keys = include "laila.hmac" (list $seeds.write (print "application " .)) | append $keys -}}
  {{- end -}}
  {{- $text := printf "%s.cluster.%d.0.%s" .name (.grants.generation | default 1 | int) (join "," $grants) -}}
  {{- $own := include "laila.hmac" (list $key (printf "credential %s\x01" $text)) -}}
  {{- $line := list "laila-named" $text $public $seeds.named $own (join "." $keys) | join "." -}}
  {{ $line }}.{{ sha256sum $line | trunc 8 }}
{{- end -}}
{{- end }}

{{/* The named credentials of this release, as YAML. */}}
{{- define "laila.namedCredentials" -}}
{{- $named := dict -}}
{{- range $name, $grants := ternary dict (.Values.credentials | default dict) (eq .Values.topology "shared-volume") -}}
  {{- if kindIs "map" $grants -}}
    {{- if not (or $grants.read $grants.write) -}}
      {{- include "laila.refuse" (list
        (printf "The credential %s may do nothing." $name)
        "List applications in its `read` or `write`, or set it to null.") -}}
    {{- end -}}
    {{- $_ := set $named $name $grants -}}
  {{- end -}}
{{- end -}}
{{- toYaml $named -}}
{{- end }}

{{/* HMAC-SHA256 (RFC 2104) of a list: a key of at most 64 bytes, and a message. */}}
{{- define "laila.hmac" -}}
{{- $inner := "" -}}
{{- $outer := "" -}}
{{- range $n, $digit := print (first .) (repeat 128 "0") | trunc 128 | splitList "" -}}
  {{- /* Each string lists the digits 0 to f after an XOR with one half of the pad, 0x36 or 0x5c. */ -}}
  {{- $at := int (print "0x" $digit) -}}
  {{- $high := eq (mod $n 2) 0 -}}
  {{- $inner = index (ternary "32107654ba98fedc" "67452301efcdab89" $high) $at | printf "%s%c" $inner -}}
  {{- $outer = index (ternary "54761032dcfe98ba" "cdef89ab45670123" $high) $at | printf "%s%c" $outer -}}
{{- end -}}
{{- $digest := print (include "laila.bytes" $inner) (last .) | sha256sum -}}
{{- print $outer $digest | include "laila.bytes" | sha256sum -}}
{{- end }}

{{/* The public key of an Ed25519 seed, read from a certificate for it. The constants are DER prefixes (RFC 8410). */}}
{{- define "laila.publicKey" -}}
{{- $private := print "302e020100300506032b657004220420" . | include "laila.bytes" | b64enc -}}
{{- $pem := printf "-----BEGIN %[1]s-----\n%[2]s\n-----END %[1]s-----\n" "PRIVATE KEY" $private -}}
{{- $certificate := regexReplaceAll "-----.*-----|\n" (genCAWithKey "laila" 1 $pem).Cert "" | b64dec | printf "%x" -}}
{{- regexFind "302a300506032b6570032100.{64}" $certificate | trunc -64 | required "Helm made no Ed25519 key" -}}
{{- end }}

{{/* Decodes hex, as the percent escapes of a URL's path. */}}
{{- define "laila.bytes" -}}
{{- (regexReplaceAll ".." . "%${0}" | print "file:///x" | urlParse).path | trimPrefix "/x" -}}
{{- end }}
