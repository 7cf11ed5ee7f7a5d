# Three members on one machine, for development: no TLS and no users. Load the image (docs/getting-started/install.md), then:
#
#   docker compose up -d
#   docker compose exec m1 etcdctl cluster init    # once
#   etchctl --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 put greeting hello
name: etch

x-member: &member
  image: ${ETCH_IMAGE:-localhost/etch:0.9.0}
  restart: unless-stopped
  # A member with many clients drains them for up to 20 s. By default, Docker would kill it after 10 s.
  stop_grace_period: 40s
  read_only: true
  cap_drop: [ALL]
  command:
    - etcd
    - --auto-join
    - --drain-timeout=20s
    # Without compaction, the history of the keys fills the database, and writes stop.
    - --auto-compaction-retention=1h
    - --initial-cluster=m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
    - --listen-client-urls=http://0.0.0.0:2379
    - --listen-peer-urls=http://0.0.0.0:2380
    - --data-dir=/var/lib/etcd/data
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 10s

services:
  m1:
    <<: *member
    hostname: m1
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/etcd"]
  m2:
    <<: *member
    hostname: m2
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/etcd"]
  m3:
    <<: *member
    hostname: m3
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/etcd"]

volumes:
  m1:
  m2:
  m3:
