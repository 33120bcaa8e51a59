image:
  # No image is published. Build contrib/docker/Dockerfile and push it to your registry.
  repository: pyconsul
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

server:
  # 1, 3, 5 or 7; 2 is only a step towards 1. See "Scale the servers" in README.md.
  replicas: 3
  # The Secret with the files of `pyconsul secure-init`. The default is RELEASE-server.
  secretName: ""
  storage: 10Gi
  # The default is the cluster's default storage class.
  storageClassName: ""
  # Run each server on a different node. Disable this only for a test cluster.
  antiAffinity: true
  # Agent configuration keys, which override those in the Secret.
  config:
    performance:
      raft_multiplier: 1
  # The number of agents in the datacenter, which sets the memory request and limit.
  agents: 1000
  # If you set a memory request or limit here, the chart sets neither.
  resources:
    requests: {cpu: 500m}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  priorityClassName: ""
  # A constraint without a labelSelector selects the servers.
  topologySpreadConstraints: []
  # Entries of the container's env and volumeMounts, and of the pod's volumes.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  # Open port 8503 (gRPC over TLS) for consul-k8s, consul-dataplane and cluster peers.
  grpcTls: false
  # Whether the HTTPS API needs a client certificate as well as an ACL token.
  # Unset means true, unless ui, client.login or snapshotAgent is enabled.
  requireClientCertificate:

client:
  enabled: true
  # The default is RELEASE-client.
  secretName: ""
  config: {}
  # Unless you set either here, the memory request is 128Mi and the limit is 512Mi.
  resources:
    requests: {cpu: 50m}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  priorityClassName: ""
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  # Each agent logs in for its own ACL token, and does not get the shared one.
  login:
    enabled: false
    # The default is RELEASE-client.
    authMethod: ""

# The web UI on the servers, behind the Service RELEASE-ui (HTTPS, port 443).
ui:
  enabled: false
  service:
    type: ClusterIP
    annotations: {}
  ingress:
    enabled: false
    host: ""
    className: ""
    # The default is the ingress controller's own certificate.
    tlsSecretName: ""
    # The controller must use HTTPS to reach the Service, which may need an annotation.
    annotations: {}

# DNS on the servers, behind the Service RELEASE-dns (port 53).
dns:
  enabled: false
  # A fixed address keeps the cluster DNS configuration valid after a reinstall.
  clusterIP: ""

snapshotAgent:
  enabled: false
  # One replica takes the backups, and the others are standbys. At most server.replicas run.
  replicas: 2
  # The Secret with the keys "token" and "key". The default is RELEASE-snapshot.
  secretName: ""
  # Encrypt the archives with "key".
  encrypt: true
  # The size of a volume for each replica's backups. Leave it empty to use only buckets.
  storage: ""
  storageClassName: ""
  # Keys of the snapshot_agent object, such as snapshot and backup_destinations.
  config: {}
  # An existing service account, for example one with a cloud identity.
  serviceAccountName: ""
  # Unless you set either here, the memory request is 128Mi and the limit is 512Mi.
  resources:
    requests: {cpu: 50m}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# Each "From" setting is a list of NetworkPolicy peers. An empty list admits no peer.
networkPolicy:
  enabled: true
  # Agents outside this release, which need the RPC and gossip ports.
  agentsFrom: []
  # Callers of the servers' HTTPS API and UI. `kubectl port-forward` needs no entry.
  serverApiFrom: []
  # Callers of port 8503, with server.grpcTls. The default is every pod.
  grpcFrom:
    - namespaceSelector: {}
  # Callers of the servers' DNS port, with dns.enabled.
  dnsFrom:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: kube-system}
  # Callers of the client agents' HTTP API and DNS. The default is every pod.
  clientApiFrom:
    - namespaceSelector: {}
  # Additional ingress rules for all agents, for ports that you open in `config`.
  extraIngress: []
