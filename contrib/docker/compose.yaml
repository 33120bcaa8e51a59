# Three servers on one machine, without ACLs or TLS, for development:
#   docker compose -f contrib/docker/compose.yaml up --build --wait
name: pyconsul

x-server: &server
  build:
    context: ../..
    dockerfile: contrib/docker/Dockerfile
  command: [agent]
  environment:
    CONSUL_BIND_INTERFACE: eth0
    CONSUL_CLIENT_INTERFACE: eth0
    CONSUL_LOCAL_CONFIG: >-
      {"server": true, "bootstrap_expect": 3, "ui_config": {"enabled": true},
       "retry_join": ["server-1", "server-2", "server-3"], "retry_interval": "2s",
       "performance": {"raft_multiplier": 1}}
  restart: unless-stopped

services:
  server-1:
    <<: *server
    hostname: server-1
    volumes: ["server-1:/consul/data"]
    ports:
      - 127.0.0.1:8500:8500
      - 127.0.0.1:8600:8600/tcp
      - 127.0.0.1:8600:8600/udp
  server-2:
    <<: *server
    hostname: server-2
    volumes: ["server-2:/consul/data"]
  server-3:
    <<: *server
    hostname: server-3
    volumes: ["server-3:/consul/data"]

volumes:
  server-1:
  server-2:
  server-3:
