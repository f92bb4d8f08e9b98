# 1, 3 or 5. The chart cannot resize the cluster later, because each new member needs a membership change:
# docs/operations/cluster.md.
members: 3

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
  # A secret with ca.crt, tls.crt and tls.key. deploy/README.md shows how to create it. If empty, the chart generates
  # ten-year certificates on first installation and keeps them on upgrades. That needs `helm install`: tools that
  # only render templates would generate new ones each time.
  secret: ""
  # Or a cert-manager issuer, as { kind: Issuer, name: NAME }. It must use a dedicated CA.
  issuer: {}

storage:
  size: 20Gi
  # Empty for the default class. The WAL needs a fast disk: below 10 ms for a durable write.
  class: ""

# Without it, cored uses as many cores as the pod's CPU limit allows, or else all CPUs of the node.
cores: 2
resources:
  requests: { cpu: "2", memory: 2Gi }
  limits: { memory: 2Gi }

# Extra flags, for example ["--auto-compaction-retention=24h"].
flags: []

# Each schedule overwrites its previous backup, so the defaults keep one from the last hour and one from each of the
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
  # If authentication is enabled, the jobs need a user with the root role. With `tls`, that is the certificate's common name:
  # `coredctl user add cored --no-password` and `coredctl user grant-role cored root`. For another user, give the name of a
  # secret whose key `user` contains NAME:PASSWORD.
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
