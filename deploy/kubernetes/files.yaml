# Three file servers, each with a Samba and its sidecar. See docs/operating/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: files-samba
data:
  smb.conf: |
    [global]
      netbios name = FILES
      server role = standalone server
      disable netbios = yes
      load printers = no
      kernel oplocks = no
      kernel share modes = no
      posix locking = no
      durable handles = yes
    [data]
      path = /srv/data
      read only = no
---
# The names files-0.files, files-1.files and files-2.files, by which the sidecars find each other.
apiVersion: v1
kind: Service
metadata:
  name: files
spec:
  clusterIP: None
  # A sidecar needs the others before it is ready.
  publishNotReadyAddresses: true
  selector:
    app: files
  ports:
    - name: holdfast
      port: 7400
---
# Where clients connect.
apiVersion: v1
kind: Service
metadata:
  name: smb
spec:
  type: LoadBalancer
  selector:
    app: files
  ports:
    - name: smb
      port: 445
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: files
spec:
  serviceName: files
  replicas: 3
  # The first start needs all sidecars.
  podManagementPolicy: Parallel
  # Only one pod is ready at a time, so an automatic update would never end. Delete one pod after the other.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels:
      app: files
  template:
    metadata:
      labels:
        app: files
    spec:
      # The sidecar watches the processes of smbd.
      shareProcessNamespace: true
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: files
      initContainers:
        - name: prepare
          image: registry.example/holdfast
          command:
            - sh
            - -ec
            - |
              tar --extract --file /machines/machines.tar --directory /etc/holdfast --strip-components 2 \
                "machines/$(hostname)"
              # Only root may write there. Otherwise smbd does not trust the sidecar's socket.
              chmod 755 /run
              cp --archive --no-clobber /users/. /var/lib/samba/private/
          volumeMounts:
            - {name: machines, mountPath: /machines}
            - {name: users, mountPath: /users}
            - {name: configuration, mountPath: /etc/holdfast}
            - {name: run, mountPath: /run}
            - {name: samba, mountPath: /var/lib/samba/private, subPath: private}
      containers:
        - name: holdfast
          image: registry.example/holdfast
          command: [holdfast, run, --config, /etc/holdfast/holdfast.toml]
          securityContext:
            capabilities:
              # SYS_PTRACE: it checks that smbd has loaded the library, and smbd acts as other users.
              # NET_RAW: it tells idle clients to reconnect, in networks where addresses move between pods.
              add: [SYS_PTRACE, NET_RAW]
          volumeMounts: &volumes
            - {name: state, mountPath: /var/lib/holdfast}
            - {name: data, mountPath: /srv/data}
            - {name: smb-conf, mountPath: /etc/samba}
            - {name: configuration, mountPath: /etc/holdfast}
            - {name: run, mountPath: /run}
            - {name: samba, mountPath: /var/lib/samba}
            - {name: cache, mountPath: /var/cache/samba}
        - name: smbd
          image: registry.example/holdfast
          command:
            - sh
            - -c
            # A fenced smbd has to be back at once. Kubernetes waits longer after each restart of a container.
            - |
              trap 'kill $!; wait; exit' TERM
              while :; do
                LD_PRELOAD=/usr/lib/holdfast/libholdfast_tdb.so HOLDFAST_RUN_DIR=/run/holdfast \
                  smbd --foreground --no-process-group --debug-stdout &
                wait
                sleep 0.1
              done
          ports:
            - {name: smb, containerPort: 445}
          readinessProbe:
            # One node at a time serves the share. Clients go to that one, or to any if there is none.
            exec:
              command:
                - sh
                - -c
                - |
                  id=$(sed -n 's/^id = //p' /etc/holdfast/holdfast.toml)
                  shares=$(holdfast shares --output json) || exit 1
                  ! echo "$shares" | grep '"node_id":' | grep --quiet --invert-match "\"node_id\":$id\\b"
            periodSeconds: 1
          volumeMounts: *volumes
      volumes:
        - name: machines
          secret: {secretName: files-machines}
        - name: users
          secret: {secretName: files-users}
        - name: smb-conf
          configMap: {name: files-samba}
        # The same storage for all pods: a cluster file system.
        - name: data
          persistentVolumeClaim: {claimName: files-data}
        - name: configuration
          emptyDir: {medium: Memory}
        - name: run
          emptyDir: {medium: Memory}
        - name: samba
          emptyDir: {}
        - name: cache
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
