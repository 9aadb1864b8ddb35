# A dynamic configuration of Traefik that passes the WebSockets of members on to a node. See
# docs/reference/networks.md. Change the name and the address of the node, and run
#   traefik --entrypoints.websecure.address=:443 --providers.file.filename=traefik.yaml
# Start the node with `--advertise mesh.example.org:443`.
http:
  routers:
    knhk-mesh:
      rule: Host(`mesh.example.org`) && Path(`/knhk-mesh/1`)
      entryPoints: [websecure]
      # Nodes accept any certificate, because they check each other's keys inside the WebSocket.
      tls: {}
      service: knhk-mesh
  services:
    knhk-mesh:
      loadBalancer:
        serversTransport: knhk-mesh
        servers:
          - url: https://127.0.0.1:9000
  serversTransports:
    knhk-mesh:
      # The node's certificate is self-signed, and new at each start.
      insecureSkipVerify: true
