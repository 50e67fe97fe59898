# docs/operating/kubernetes.md is the guide.

# At least 3. Before you lower it, read "Scale" in the guide.
replicas: 3

image:
  # Where the images `holdfast` and `holdfast-samba` are: REGISTRY/OWNER. Required.
  prefix: ""
  # Default: the version of the chart.
  tag: ""
  # Your own image of Samba, with its tag. An init container then copies Holdfast into the pod.
  samba: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# A Secret whose key `secret` has at least 32 random characters. It must never change. By default the chart
# makes one, but tools that run `helm template`, such as Argo CD, would make another one each time.
existingSecret: ""

# The Unix id of each user, such as `alice: 1000`. All are in the group 100, which is `users`.
users: {}
# A Secret with each user's password, under the user's name. Required with `users`.
passwordSecret: ""

# The options of smb.conf for each share, such as `projects: {}`. A share is writable by default. One without
# a `path` gets a directory in `storage.claim`, in which all users can make files.
shares: {}
# Further options of smb.conf for [global]. Quote numbers here and in `shares`: YAML reads 0660 as 432.
globalOptions: {}
# A shell command that each pod runs before it starts Samba. It is retried until it succeeds.
prepare: ""

storage:
  # A PersistentVolumeClaim that all pods mount at /srv/data.
  claim: ""
  # How a dead pod is fenced, such as `cephfs`: see docs/operating/storage.md. Empty for a local volume.
  kind: ""
  # A Secret with the files of /etc/ceph.
  cephSecret: ""

# Each pod's own volume, with the Raft log and Samba's databases.
state:
  size: 2Gi
  storageClass: ""

service:
  type: ClusterIP
  annotations: {}

metrics:
  # Needs the Prometheus operator. Without it, scrape the port `http` of the pods.
  podMonitor: false
  labels: {}

# `preferred` lets pods share a machine, whose failure can then cost the quorum.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# There is no CPU limit, because a throttled pod delays the clients of all pods.
resources:
  requests: { cpu: 250m, memory: 256Mi }

# All others are dropped.
capabilities:
  # smbd acts as each user, and manages their files.
  - SETUID
  - SETGID
  - CHOWN
  - DAC_OVERRIDE
  - FOWNER
  - FSETID
  - NET_BIND_SERVICE
  # The sidecar ends and examines processes of smbd, which have the ids of their users.
  - KILL
  - SYS_PTRACE
  # Tickle ACKs tell idle clients that their pod has died.
  - NET_RAW
  # Busy processes must not delay the renewal of the service lease.
  - SYS_NICE

# Further variables of docs/operating/entry-point.md, such as `HOLDFAST_DAEMONS: smbd,winbindd`.
env: {}
extraVolumes: []
extraVolumeMounts: []
