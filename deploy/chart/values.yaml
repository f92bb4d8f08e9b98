# 1, 3 or 5. It cannot be changed later by this chart, because members must be told of each new one:
# docs/operations/cluster.md.
members: 3

image:
  # Push the image of the release to a registry of yours: release/README.md says how.
  repository: registry.example/cored
  # By default the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
pullSecrets: []

# Certificates for clients and between members. Without them, every pod in the cluster can read and write everything.
tls:
  enabled: true
  # A secret with ca.crt, tls.crt and tls.key. deploy/README.md has the commands that make it. Empty: the chart makes
  # certificates for ten years at the first installation, and keeps them later. That needs `helm install`: tools that
  # only render templates would get new ones each time.
  secret: ""
  # Or an issuer of cert-manager that signs them, as { kind: Issuer, name: NAME }. It must have its own authority.
  issuer: {}

storage:
  size: 20Gi
  # Empty for the default class. The logs need a fast disk: below 10 ms for a durable write.
  class: ""

# By default cored uses all CPUs of the node, whatever the limits of the pod are.
cores: 2
resources:
  requests: { cpu: "2", memory: 2Gi }
  limits: { memory: 2Gi }

# Further flags, for instance ["--auto-compaction-retention=24h"].
flags: []

# A newer backup replaces the older one of the same name. So there is always one of the last hour, and one of each of the
# last seven days. The volume must have space for nine backups. Restore one with `coredctl snapshot restore`.
backup:
  enabled: false
  schedules:
    hourly: "7 * * * *"
    monday: "17 3 * * 1"
    tuesday: "17 3 * * 2"
    wednesday: "17 3 * * 3"
    thursday: "17 3 * * 4"
    friday: "17 3 * * 5"
    saturday: "17 3 * * 6"
    sunday: "17 3 * * 0"
  size: 20Gi
  class: ""
  # If authentication is enabled, the jobs need a user with the role root. With `tls` it has the name in the certificate:
  # `coredctl user add cored --no-password` and `coredctl user grant-role cored root`. For another user, give the name of a
  # secret whose key `user` has NAME:PASSWORD.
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
