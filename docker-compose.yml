# The three-node example cluster in containers: three PD members, three stores and two SQL servers.
# The containers use a private network without TLS; see deploy/kubernetes.yaml for a setup with TLS.
#   docker compose up -d --build
#   mysql -h 127.0.0.1 -P 4000 -u root -p     (second SQL server: -P 4001)
#   docker compose exec pd1 rutile ctl --pd pd1:2379 stores
#   docker compose kill kv2                   (the cluster stays available)
# The root password is set from $RUTILE_ROOT_PASSWORD on first start. If that is empty, one is generated:
#   docker compose logs | grep "Root password"
x-rutile: &rutile
  image: rutile
  build: .
  restart: unless-stopped
  stop_grace_period: 30s

x-pd: &pd
  <<: *rutile
  healthcheck:
    test: ["CMD", "rutile", "ctl", "--pd", "pd1:2379,pd2:2379,pd3:2379", "tso"]
    interval: 2s
    timeout: 5s
    retries: 30

x-sql: &sql
  <<: *rutile
  environment: { RUTILE_ROOT_PASSWORD: "${RUTILE_ROOT_PASSWORD:-}" }

services:
  pd1:
    <<: *pd
    command: pd --insecure --name pd1 --data-dir data --client-addr 0.0.0.0:2379 --advertise-client-addr pd1:2379 --peer-addr 0.0.0.0:2380 --initial-cluster pd1=http://pd1:2380,pd2=http://pd2:2380,pd3=http://pd3:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["pd1:/var/lib/rutile"]
  pd2:
    <<: *pd
    command: pd --insecure --name pd2 --data-dir data --client-addr 0.0.0.0:2379 --advertise-client-addr pd2:2379 --peer-addr 0.0.0.0:2380 --initial-cluster pd1=http://pd1:2380,pd2=http://pd2:2380,pd3=http://pd3:2380
    volumes: ["pd2:/var/lib/rutile"]
  pd3:
    <<: *pd
    command: pd --insecure --name pd3 --data-dir data --client-addr 0.0.0.0:2379 --advertise-client-addr pd3:2379 --peer-addr 0.0.0.0:2380 --initial-cluster pd1=http://pd1:2380,pd2=http://pd2:2380,pd3=http://pd3:2380
    volumes: ["pd3:/var/lib/rutile"]

  kv1:
    <<: *rutile
    command: kv --insecure --data-dir data --addr 0.0.0.0:20160 --advertise-addr kv1:20160 --status-addr 0.0.0.0:20180 --pd pd1:2379,pd2:2379,pd3:2379
    volumes: ["kv1:/var/lib/rutile"]
  kv2:
    <<: *rutile
    command: kv --insecure --data-dir data --addr 0.0.0.0:20160 --advertise-addr kv2:20160 --status-addr 0.0.0.0:20180 --pd pd1:2379,pd2:2379,pd3:2379
    volumes: ["kv2:/var/lib/rutile"]
  kv3:
    <<: *rutile
    command: kv --insecure --data-dir data --addr 0.0.0.0:20160 --advertise-addr kv3:20160 --status-addr 0.0.0.0:20180 --pd pd1:2379,pd2:2379,pd3:2379
    volumes: ["kv3:/var/lib/rutile"]

  sql1:
    <<: *sql
    command: sql --insecure --addr 0.0.0.0:4000 --status-addr 0.0.0.0:10080 --pd pd1:2379,pd2:2379,pd3:2379
    ports: ["127.0.0.1:4000:4000", "127.0.0.1:10080:10080"]
  sql2:
    <<: *sql
    command: sql --insecure --addr 0.0.0.0:4000 --status-addr 0.0.0.0:10080 --pd pd1:2379,pd2:2379,pd3:2379
    ports: ["127.0.0.1:4001:4000"]

volumes:
  pd1:
  pd2:
  pd3:
  kv1:
  kv2:
  kv3:
