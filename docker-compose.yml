# A cluster of three nodes and a proxy in containers, on a private network without TLS. The Helm chart uses TLS.
#   docker compose up -d --build
#   mysql -h 127.0.0.1 -P 3306 -u root -p     (the proxy; the nodes have -P 4000, 4001 and 4002)
#   docker compose exec node1 rutile ctl nodes
#   docker compose kill node2                 (the proxy's connections stay open)
# The root password is set from $RUTILE_ROOT_PASSWORD on first start. If that is empty, one is generated:
#   docker compose logs | grep "Root password"
x-node: &node
  image: rutile
  build: .
  restart: unless-stopped
  stop_grace_period: 60s
  environment: { RUTILE_ROOT_PASSWORD: "${RUTILE_ROOT_PASSWORD:-}" }
  healthcheck:
    test: ["CMD", "curl", "-fsS", "http://127.0.0.1:10780/ready"]
    interval: 2s
    timeout: 5s
    retries: 30

services:
  node1:
    <<: *node
    command: start --insecure --host 0.0.0.0 --advertise-host node1 --join node1,node2,node3
    ports: ["127.0.0.1:4000:4000", "127.0.0.1:10780:10780"]
    volumes: ["node1:/var/lib/rutile"]
  node2:
    <<: *node
    command: start --insecure --host 0.0.0.0 --advertise-host node2 --join node1,node2,node3
    ports: ["127.0.0.1:4001:4000", "127.0.0.1:10781:10780"]
    volumes: ["node2:/var/lib/rutile"]
  node3:
    <<: *node
    command: start --insecure --host 0.0.0.0 --advertise-host node3 --join node1,node2,node3
    ports: ["127.0.0.1:4002:4000", "127.0.0.1:10782:10780"]
    volumes: ["node3:/var/lib/rutile"]
  # Applications in this file connect to proxy:4000.
  proxy:
    <<: *node
    command: proxy --insecure --nodes node1,node2,node3 --addr 0.0.0.0:4000 --status-addr 127.0.0.1:10780
    environment: {}
    ports: ["127.0.0.1:3306:4000"]

volumes:
  node1:
  node2:
  node3:
