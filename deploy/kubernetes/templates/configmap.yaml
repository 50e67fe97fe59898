apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
data:
  smb.conf: |
    [global]
    netbios name = {{ .Release.Name | trunc 15 | upper }}
    clustering = yes
    ctdbd socket = /run/holdfast/ctdbd.socket
    durable handles = yes
    # With multichannel, Samba would announce the pods' internal addresses, which clients cannot reach.
    server multi channel support = no
    # Only a process with CAP_SYS_ADMIN could write the usual attribute of the module acl_xattr.
    acl_xattr:security_acl_name = user.NTACL
    smb ports = 445
    load printers = no
    disable spoolss = yes
    {{- with .Values.domain }}
    {{- if .realm }}
    security = ads
    realm = {{ upper .realm }}
    workgroup = {{ required "set domain.workgroup to the short name of the domain" .workgroup }}
    idmap config * : backend = autorid
    idmap config * : range = 1000000-99999999
    {{- end }}
    {{- end }}
    {{- range $option, $value := .Values.globalOptions }}
    {{ $option }} = {{ $value }}
    {{- end }}
    {{- range $share, $options := .Values.shares }}

    [{{ $share }}]
    read only = no
    {{- if not $options.path }}
    {{- $_ := required (printf "the share %s needs storage.claim, or a path" $share) $.Values.storage.claim }}
    path = /srv/data/{{ $share }}
    {{- end }}
    {{- range $option, $value := $options }}
    {{ $option }} = {{ $value }}
    {{- end }}
    {{- end }}
  prepare: |
    set -e
    {{- range $user, $id := .Values.users }}
    [ "$(id -u {{ $user }} 2>/dev/null)" = {{ int $id }} ] || useradd -M -u {{ int $id }} -g 100 {{ $user }}
    {{- end }}
    {{- if .Values.domain.realm }}
    grep -q '^passwd:.*winbind' /etc/nsswitch.conf || sed -i -E 's/^(passwd|group):.*/& winbind/' /etc/nsswitch.conf
    # The pods share one machine account. The first pod creates it, and the others wait for that.
    if ! net primarytrust dumpinfo >/dev/null 2>&1; then
        [ "$POD" = {{ .Release.Name }}-0 ] || { echo "waiting for the first pod to join the domain"; exit 1; }
        cd /etc/holdfast-domain
        PASSWD=$(cat password) net ads join --no-dns-updates --user "$(cat username)"
    fi
    {{- end }}
    {{- range $share, $options := .Values.shares }}
    {{- if not $options.path }}
    [ -d '/srv/data/{{ $share }}' ] || install -d -g 100 -m {{ if $.Values.domain.realm }}1777{{ else }}2770{{ end }} '/srv/data/{{ $share }}'
    {{- end }}
    {{- end }}
    {{- .Values.prepare | nindent 4 }}
