#cloud-config
# The user data of an auto-scaling group of ephemeral nodes; see docs/FLEETS.md. The image of the
# machines has /usr/local/bin/knhk-mesh, knhk-mesh.service from this folder, and the AWS CLI.
# Change the seed, the name of the secret, and the command of the worker.
users:
  - default
  - {name: knhk-mesh, system: true, shell: /usr/sbin/nologin}

write_files:
  - path: /etc/knhk-mesh/mesh.yaml
    content: |
      topology: single_region_mesh
      agent_count: 100-1000
      bootstrap:
        # This name has the addresses of all permanent nodes, ready or not.
        seeds: ["mesh.internal.example.org:9000"]
      # From `fleet invite`. With `--permanent`, each killed machine counts for the quorum for an hour.
      invitation_file: /etc/knhk-mesh/invitation
      # Point the health check of the group at /livez. With /readyz, it would replace every machine
      # while the permanent nodes have no majority. But /livez does not tell that a permanent machine
      # has its data: replace the next one only when /readyz answers 200 (docs/FLEETS.md).
      probes: 0.0.0.0:9465
  - path: /etc/systemd/system/knhk-mesh.service.d/fleet.conf
    content: |
      [Service]
      # The node waits for an inviter, however long that takes.
      TimeoutStartSec=infinity
  - path: /etc/systemd/system/knhk-mesh-worker.service
    content: |
      [Unit]
      Description=Works a queue of the mesh
      # So it also stops first, and gives its tasks back.
      After=knhk-mesh.service
      Wants=knhk-mesh.service
      [Service]
      User=knhk-mesh
      Environment=KNHK_MESH_DATA_DIR=/var/lib/knhk-mesh
      ExecStart=/usr/local/bin/knhk-mesh work review --drain 60s -- /usr/local/bin/review-it
      # Longer than --drain. The group has to give a machine that long to shut down.
      TimeoutStopSec=90
      # SIGTERM goes only to `work`. A command that got it too would fail its attempt.
      KillMode=mixed
      Restart=always
      RestartSec=2
      [Install]
      WantedBy=multi-user.target

runcmd:
  # Every process of a machine can read its user data, so the invitation comes from a secret store.
  - install -m 640 -g knhk-mesh /dev/null /etc/knhk-mesh/invitation
  - >-
    until aws secretsmanager get-secret-value --secret-id knhk-mesh-invitation
    --query SecretString --output text >/etc/knhk-mesh/invitation; do sleep 5; done
  - systemctl daemon-reload
  - systemctl enable --now --no-block knhk-mesh knhk-mesh-worker
