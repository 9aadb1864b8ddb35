# One release is one region. These values are for a mesh of a single region; multi-region.yaml and
# hierarchical.yaml have the other topologies. docs/FLEETS.md is the guide.

image:
  # No image is published. Build deploy/Containerfile, and push it to your registry.
  repository: ""
  # The default is the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The configuration file of all nodes (docs/reference/configuration.md). Any section can be added here.
config:
  topology: single_region_mesh
  # It also sets how many links a node accepts. Each ephemeral node needs one with each permanent node.
  agent_count: 100-1000
  gossip: {fanout: 10}

# The region of this release, if `config` has several.
region: ""
# HOST:PORT of permanent nodes in other clusters. Those of this release are always seeds.
seeds: []
clusterDomain: cluster.local
# Set this if the pods have IPv6 addresses, so that the probes listen there too.
ipv6: false

# With true, the pods start no node and no agent, so that backups can be restored into their volumes.
maintenance: false

# Variables for all nodes, in the form of a container's `env` and `envFrom`. Those below `lasting`
# and `ephemeral` override them.
extraEnv: []
envFrom: []
# Further volumes of all pods, and where the nodes mount them.
extraVolumes: []
extraVolumeMounts: []

# The always-on nodes, which vote, invite, and keep the data. Their names are RELEASE-0 and so on.
lasting:
  replicas: 3
  # A Secret with the files of `knhk-mesh fleet found`, one key for each pod [RELEASE-nodes].
  secret: ""
  # aggregator or coordinator, in a hierarchy.
  level: ""
  # Kubernetes does not let an upgrade change these two. Without a size, an installation keeps the
  # one that it has, and a new one gets 64Gi, which fits the default budgets of tasks and files.
  # A backup needs a copy of all files on the volume.
  # So if `config` or `extraEnv` has a setting of `backup`, files get 40 % of it, and at most
  # 10 GiB, unless `config.storage.file_quota_mib` is set.
  storage: {size: "", className: ""}
  # Sections and variables for these nodes only, such as those of backups.
  config: {}
  extraEnv: []
  envFrom: []
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  # Containers beside each node; see `ephemeral.agents`. These nodes vote and invite, so give their
  # agents a `token`.
  agents: []
  # DoNotSchedule keeps a pod pending rather than let the zones become uneven.
  whenZonesAreUneven: ScheduleAnyway
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# The nodes that come and go with the agents beside them.
ephemeral:
  # With null, the chart leaves the number to an autoscaler or to `kubectl scale`.
  replicas: 0
  # A Secret whose key `invitation` is from `knhk-mesh fleet invite` [RELEASE-invitation].
  # The nodes get the rights in it: add `--role worker:QUEUE` or `--allow VERB:NAME` to limit them.
  secret: ""
  config: {}
  extraEnv: []
  envFrom: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  # Containers beside each node, which run as the same user. Each gets one of these:
  # - The socket of the node, in KNHK_MESH_CONTROL_SOCKET. It gives ALL rights of the node: the
  #   container can act as any agent, read their messages, make tokens and stop the node. Only the
  #   invitation limits it. The command `knhk-mesh` and its MCP server need the socket.
  # - With `token`, no socket, but an agent token with the container's name and only the rights of
  #   `roles` and `allow`. It is in the file $MESH_TOKEN_FILE, for HTTP, Python and TypeScript at
  #   $MESH_URL. It reads only the names in its rights; `token: {}` reads all, and changes nothing.
  # For example:
  #   - name: worker
  #     image: registry.example.org/reviewer
  #     command: [knhk-mesh, work, review, --drain=30s, --, ./review-it]
  #     resources: {requests: {cpu: 500m, memory: 256Mi}}
  #   - name: linter
  #     image: registry.example.org/linter
  #     token: {roles: ["worker:lint"], allow: ["pub:lint/*"]}
  agents: []
  # The ephemeral pods have the ServiceAccount RELEASE-ephemeral, which their agents share.
  serviceAccount:
    annotations: {}
  autoscaling:
    enabled: false
    minReplicas: 1
    maxReplicas: 100
    metrics:
      - type: Resource
        resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}
    # With `queues`, KEDA scales by their ready and running tasks in place of `metrics`, and
    # `minReplicas` may be 0. KEDA refuses a Deployment that has another autoscaler, so if `metrics`
    # were in use, run `kubectl delete hpa RELEASE-ephemeral` before the upgrade.
    backlog:
      queues: []
      # The URL of a Prometheus that scrapes the permanent nodes, of all regions for the scope mesh.
      prometheus: ""
      # How many tasks the workers of one pod run at a time.
      tasksPerPod: 1
      # mesh or region, as for `work --scope`.
      scope: mesh
      # Labels that select this mesh if Prometheus has several, such as 'namespace="agents"'.
      selector: ""
      # If Prometheus asks for credentials, for example `bearer` and `{name: prometheus}`, which
      # names a TriggerAuthentication.
      authModes: ""
      authenticationRef: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# The ServiceAccount RELEASE of the permanent pods. Their agents share it.
serviceAccount:
  # For example, the role with which backups are written.
  annotations: {}

# For agents without a CPU request or limit. The autoscaler needs one for every container.
agentCpuRequest: 100m
# The port on the pod's loopback for agents that have a `token`.
agentPort: 7700

# The agents stop first, and the node then needs up to 15 s, or 45 s behind a slow line. Add the
# time of a worker's --drain to that.
terminationGracePeriodSeconds: 60

# These meet the restricted level of the Pod Security Standards.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
