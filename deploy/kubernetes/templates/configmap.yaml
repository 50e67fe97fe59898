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
    posix locking = no
    kernel oplocks = no
    kernel share modes = no
    # With multichannel, Samba would announce the pods' internal addresses, which clients cannot reach.
    server multi channel support = no
    smb ports = 445
    load printers = no
    disable spoolss = yes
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
    password=$(cat /etc/holdfast-passwords/{{ $user }})
    printf '%s\n' "$password" "$password" | smbpasswd -s -a {{ $user }}
    {{- end }}
    {{- range $share, $options := .Values.shares }}
    {{- if not $options.path }}
    [ -d '/srv/data/{{ $share }}' ] || install -d -g 100 -m 2770 '/srv/data/{{ $share }}'
    {{- end }}
    {{- end }}
    {{- .Values.prepare | nindent 4 }}
