image:
  # No image is published. Build contrib/docker/Dockerfile and push it to your registry.
  repository: pyconsul
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

server:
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
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

client:
  enabled: true
  # The default is RELEASE-client.
  secretName: ""
  config: {}
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
