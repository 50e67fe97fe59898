# See docs/operating/kubernetes.md for a guide to this chart.

# The number of pods, which must be at least 3. Before you reduce it, read "Scale" in the guide.
replicas: 3

image:
  # The location of the images `holdfast` and `holdfast-samba`, as REGISTRY/OWNER. This value is required.
  prefix: ""
  # The tag of both images. It defaults to the version of the chart.
  tag: ""
  # To use your own Samba image, give its name and tag here. An init container then copies Holdfast into the
  # pod.
  samba: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The name of a Secret whose key `secret` holds at least 32 random characters. The value must never change. By
# default, the chart generates the Secret. Provide your own if you deploy with a tool that runs `helm
# template`, such as Argo CD, because such a tool would generate a new value each time.
existingSecret: ""

# The users and their Unix ids, such as `alice: 1000`. Every user belongs to the group `users` (100).
users: {}
# The name of a Secret that maps each user name to a password. It is required if you set `users`. A password
# is applied whenever it changes in the Secret, and at no other time.
passwordSecret: ""

# An Active Directory domain to join. The pods must be able to resolve its names.
domain:
  # Such as `example.test`.
  realm: ""
  # Such as `EXAMPLE`.
  workgroup: ""
  # The name of a Secret whose keys `username` and `password` name an account that may join machines. You can
  # delete it once the pods are ready.
  joinSecret: ""

# The shares and their smb.conf options, such as `projects: {}`. Shares are writable by default. If a share
# has no `path`, the chart creates a directory for it on `storage.claim`, in which all users can create files.
shares: {}
# Additional options for the [global] section of smb.conf. Put numbers in quotes, both here and in `shares`,
# because YAML reads 0660 as 432.
globalOptions: {}
# A shell command that each pod runs before it starts Samba. It is retried until it succeeds.
prepare: ""

storage:
  # A PersistentVolumeClaim that all pods mount at /srv/data.
  claim: ""
  # The kind of storage, such as `cephfs`, which determines how a dead pod is fenced. Leave it empty for a
  # local volume. See docs/operating/storage.md.
  kind: ""
  # The name of a Secret that holds the files for /etc/ceph.
  cephSecret: ""

# Each pod gets its own volume for the Raft log and Samba's databases.
state:
  # This size is enough for the largest number of handles that the default limits allow.
  size: 4Gi
  storageClass: ""

service:
  type: ClusterIP
  annotations: {}

metrics:
  # A PodMonitor requires the Prometheus operator. If you do not use the operator, scrape each pod's `http`
  # port.
  podMonitor: false
  labels: {}

# `required` puts each pod on a different machine. `preferred` lets pods share a machine, but the cluster can
# then lose its quorum when a single machine fails.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# There is no CPU limit, because a throttled pod delays the clients of all pods.
resources:
  requests: { cpu: 250m, memory: 256Mi }

# The container drops every capability that is not listed here.
capabilities:
  # smbd acts as each user, and manages their files.
  - SETUID
  - SETGID
  - CHOWN
  - DAC_OVERRIDE
  - FOWNER
  - FSETID
  - NET_BIND_SERVICE
  # The sidecar has to kill and inspect smbd processes, which run under the ids of their users.
  - KILL
  - SYS_PTRACE
  # Only with public addresses: the sidecar announces them, and sends idle clients a tickle ACK.
  - NET_RAW
  # Holdfast raises its priority, so that busy processes cannot delay the renewal of the service lease.
  - SYS_NICE

# Additional environment variables, such as `HOLDFAST_LOG: debug`. They are described in
# docs/operating/entry-point.md.
env: {}
extraVolumes: []
extraVolumeMounts: []
