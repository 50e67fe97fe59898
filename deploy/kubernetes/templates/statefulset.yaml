{{- $name := .Release.Name }}
{{- $domain := include "holdfast.domain" . }}
{{- $prefix := required "set image.prefix to the REGISTRY/OWNER that has the images" .Values.image.prefix }}
{{- $tag := .Values.image.tag | default .Chart.AppVersion }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "holdfast.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # The pods must start together, because none becomes ready without a quorum. Updates still replace one pod
  # at a time.
  podManagementPolicy: Parallel
  # This delay lets clients reclaim their handles before an update stops the next pod.
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "holdfast.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "holdfast.labels" . | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: samba
        checksum/config: {{ include (print .Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      # With service links, a Service named `holdfast` would add HOLDFAST_* environment variables, which look
      # like Holdfast's own settings.
      enableServiceLinks: false
      # A stopping pod needs this time to hand over its clients and release the storage.
      terminationGracePeriodSeconds: 190
      securityContext:
        runAsUser: 0
        seccompProfile: { type: RuntimeDefault }
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{- include "holdfast.otherPods" . | nindent 14 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- include "holdfast.otherPods" . | nindent 16 }}
          {{- end }}
      {{- if .Values.image.samba }}
      initContainers:
        - name: copy-holdfast
          image: {{ $prefix }}/holdfast:{{ $tag }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: programs, mountPath: /opt/holdfast }
      {{- end }}
      containers:
        - name: samba
          {{- if .Values.image.samba }}
          image: {{ .Values.image.samba }}
          # Check that Holdfast can run in this image. If the image lacks glibc, the container engine would
          # report only "no such file or directory".
          command:
            - sh
            - -ec
            - |
              if ! /opt/holdfast/holdfast --version; then
                echo "Holdfast cannot run in this image. Set image.samba to one with glibc 2.28 or later;" \
                  "musl, as in Alpine, cannot load the library."
                exit 1
              fi
              ln -sf /opt/holdfast/holdfast /usr/sbin/holdfast
              exec /opt/holdfast/holdfast container
          {{- else }}
          image: {{ $prefix }}/holdfast-samba:{{ $tag }}
          {{- end }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: HOLDFAST_ADDRESS, value: "$(POD).{{ $domain }}" }
            # This list always names the first three pods, which create the cluster. Additional pods join it
            # automatically.
            - name: HOLDFAST_PEERS
              value: {{ $name }}-0.{{ $domain }},{{ $name }}-1.{{ $domain }},{{ $name }}-2.{{ $domain }}
            - { name: HOLDFAST_SECRET_FILE, value: /etc/holdfast-secret/secret }
            # The Service leads the clients to the pods, whatever their addresses are.
            - { name: HOLDFAST_FAILOVER_ADDRESSES, value: "0.0.0.0/0,::/0" }
            - { name: HOLDFAST_PREPARE, value: sh /etc/holdfast-prepare }
            {{- if .Values.users }}
            - { name: HOLDFAST_PASSWORDS, value: /etc/holdfast-passwords }
            {{- end }}
            {{- if .Values.domain.realm }}
            - { name: HOLDFAST_DAEMONS, value: "smbd,winbindd" }
            {{- end }}
            {{- with .Values.storage.kind }}
            - { name: HOLDFAST_STORAGE, value: {{ quote . }} }
            {{- end }}
            {{- range $variable, $value := .Values.env }}
            - { name: {{ $variable }}, value: {{ quote $value }} }
            {{- end }}
          ports:
            - { name: smb, containerPort: 445 }
            - { name: peers, containerPort: 7400 }
            - { name: http, containerPort: 7480 }
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
          # The entry point answers this probe itself, even while it is waiting for the other pods.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL], add: {{ toJson .Values.capabilities }} }
          volumeMounts:
            - { name: state, mountPath: /var/lib/holdfast }
            - { name: run, mountPath: /run }
            # With subPath, a pod sees a changed file only after a restart, so changes roll out one pod at a
            # time.
            - { name: config, mountPath: /etc/samba/smb.conf, subPath: smb.conf }
            - { name: config, mountPath: /etc/holdfast-prepare, subPath: prepare }
            - { name: secret, mountPath: /etc/holdfast-secret }
            {{- if .Values.users }}
            - { name: passwords, mountPath: /etc/holdfast-passwords }
            {{- end }}
            {{- if .Values.domain.realm }}
            - { name: domain, mountPath: /etc/holdfast-domain }
            {{- end }}
            {{- if .Values.storage.claim }}
            - { name: data, mountPath: /srv/data }
            {{- end }}
            {{- if .Values.storage.cephSecret }}
            - { name: ceph, mountPath: /etc/ceph }
            {{- end }}
            {{- if .Values.image.samba }}
            - { name: programs, mountPath: /opt/holdfast, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - { name: run, emptyDir: { medium: Memory } }
        - { name: config, configMap: { name: {{ $name }} } }
        - name: secret
          secret:
            secretName: {{ .Values.existingSecret | default (printf "%s-secret" $name) }}
            defaultMode: 0400
        {{- if .Values.users }}
        - name: passwords
          secret:
            secretName: {{ required "set passwordSecret to the Secret with the passwords" .Values.passwordSecret }}
            defaultMode: 0400
            items:
              {{- range $user, $_ := .Values.users }}
              - { key: {{ quote $user }}, path: {{ quote $user }} }
              {{- end }}
        {{- end }}
        {{- if .Values.domain.realm }}
        - name: domain
          secret:
            secretName: {{ required "set domain.joinSecret to the account that joins" .Values.domain.joinSecret }}
            defaultMode: 0400
            optional: true
        {{- end }}
        {{- with .Values.storage.claim }}
        - { name: data, persistentVolumeClaim: { claimName: {{ . }} } }
        {{- end }}
        {{- with .Values.storage.cephSecret }}
        - { name: ceph, secret: { secretName: {{ . }}, defaultMode: 0400 } }
        {{- end }}
        {{- if .Values.image.samba }}
        - { name: programs, emptyDir: {} }
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.state.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.state.size }} }
