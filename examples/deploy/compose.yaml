# A three-node cluster on one machine, for trying out a failover. It uses the image that `cargo xtask package` builds.
#
#   docker compose -f examples/deploy/compose.yaml up --wait
#   curl -T file localhost:8080/kv/a
#   docker compose -f examples/deploy/compose.yaml kill node1
#   curl localhost:8081/kv/a
#
# --insecure turns off TLS and authentication. For production, remove it and read docs/operations/running.md.
x-node: &node
  image: raftlet:0.5.0
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  mem_limit: 2g

services:
  node1:
    <<: *node
    command:
      - node
      - start
      - --insecure
      - --peers=1=node1:9080,2=node2:9080,3=node3:9080
      - --id=1
      - --bootstrap
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["node1:/var/lib/raftlet"]
  node2:
    <<: *node
    command: [node, start, --insecure, "--peers=1=node1:9080,2=node2:9080,3=node3:9080", --id=2]
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["node2:/var/lib/raftlet"]
  node3:
    <<: *node
    command: [node, start, --insecure, "--peers=1=node1:9080,2=node2:9080,3=node3:9080", --id=3]
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["node3:/var/lib/raftlet"]

volumes:
  node1:
  node2:
  node3:
