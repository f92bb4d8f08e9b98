# 1, 3 or 5. `helm upgrade` resizes the cluster.
members: 3

# The prefix of all names. By default it is the release's name, or RELEASE-cored in a subchart. One with more than
# 52 characters is cut, and ends with a hash.
fullnameOverride: ""

image:
  # Push the release image to your own registry; see release/README.md.
  repository: registry.example/cored
  # Defaults to the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
pullSecrets: []

# Certificates for clients and between members. Without them, every pod in the cluster can read and write everything.
tls:
  enabled: true
  # A secret with ca.crt, tls.crt and tls.key. deploy/README.md lists its host names. If empty, the chart generates
  # ten-year certificates on first installation and keeps them on upgrades. That needs `helm install`: tools that
  # only render templates would generate new ones each time.
  secret: ""
  # With `secret`, backups need a second one: the same files, for a client with the common name `archiver`.
  archiverSecret: ""
  # Instead of both, a cert-manager issuer, as { kind: Issuer, name: NAME }. It must use a dedicated CA.
  issuer: {}

storage:
  # The quota is a quarter of the volume, and at least 2 GiB.
  size: 20Gi
  # Empty for the default class. The WAL needs a fast disk: below 10 ms for a durable write.
  class: ""
  # The operations per second that a volume allows (--disk-iops), or 0 for no limit. A member stays below it, because a
  # volume stalls the writes beyond it. Raise it for a faster volume.
  iops: 3000

# Without it, cored uses as many cores as the pod's CPU limit allows, or else all CPUs of the node.
cores: 2
resources:
  requests: { cpu: "2", memory: 2Gi }
  limits: { memory: 2Gi }

# How much history is kept (--auto-compaction-retention). 0 keeps all of it, for clients that compact themselves.
compaction: 1h

# Extra flags, for example ["--quota-backend-bytes=8589934592"].
flags: []

# Whether a job creates the cluster: from `restore.url`, or else an empty one during `helm install`. Tools that only render
# templates never create an empty one; deploy/README.md has the command.
init: true

# Starts a new cluster from the archive at this s3:// URL. It has no effect while any member has data.
restore:
  url: ""
  # For `coredctl cluster init`, for example ["--at=2026-12-24T02:15:00Z"]. The default is the archive's end. An
  # archive with several incarnations needs "--incarnation=NAME", and the job's log lists them.
  flags: []

# How the archiver and a restore reach their bucket.
s3:
  # Variables such as AWS_REGION and AWS_ENDPOINT_URL.
  env: {}
  # A secret with more of them, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secret: ""
  # Or a service account that has a role in AWS.
  serviceAccount: ""
  # Encrypts the objects, which `backup.url` requires: a secret whose key `key` has the output of `age-keygen`. Keep a
  # copy outside this cluster, because no backup can be restored without it.
  keySecret: ""

# Runs `coredctl archive`, from which any moment of the last days can be restored.
backup:
  # s3://BUCKET/PREFIX. No other cluster may use it, except one that was restored from it in place of this one.
  url: ""
  # Allows a URL without `s3.keySecret`. Whoever can read the bucket can then read all keys and password hashes.
  unencrypted: false
  keep: 7d
  # Also for the jobs that create and resize the cluster.
  resources:
    requests: { cpu: 10m, memory: 64Mi }
  # Without a URL, archives to a volume. That needs space for nine snapshots and all writes of eight days.
  enabled: false
  size: 20Gi
  class: ""
  # If authentication is enabled, the archiver and a resize need a user with the root role. With `tls`, those are the
  # common names of their certificates, `archiver` and `cored`. For another user, give the name of a secret whose key
  # `user` contains NAME:PASSWORD.
  userSecret: ""

# These need the Prometheus operator; the dashboard needs Grafana's sidecar.
monitoring:
  enabled: false
  # Labels by which Prometheus selects its rules and monitors.
  labels: {}

# With `required`, two members never run on one node.
antiAffinity: required
nodeSelector: {}
tolerations: []
