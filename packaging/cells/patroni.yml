# Patroni settings for every PostgreSQL server of every cell. See docs/operate/scaling.md.
# These environment variables hold what differs between servers, and the passwords:
#
#   PATRONI_SCOPE                       cell-a                  the name of the cell
#   PATRONI_NAME                        db-1                    the name of this server
#   PATRONI_ETCD_HOSTS                  etcd-1:2379,etcd-2:2379,etcd-3:2379
#   PATRONI_RESTAPI_LISTEN              10.0.1.1:8008           and the same in PATRONI_RESTAPI_CONNECT_ADDRESS
#   PATRONI_POSTGRESQL_LISTEN           10.0.1.1:5432           and the same in PATRONI_POSTGRESQL_CONNECT_ADDRESS
#   PATRONI_POSTGRESQL_DATA_DIR         /var/lib/postgresql/regent
#   PATRONI_POSTGRESQL_BIN_DIR          /usr/lib/postgresql/15/bin
#   PATRONI_SUPERUSER_PASSWORD, PATRONI_REPLICATION_PASSWORD, PATRONI_RESTAPI_USERNAME, PATRONI_RESTAPI_PASSWORD
#
# PATRONI_ETCD_HOSTS needs an etcd that runs with --enable-v2. Use PATRONI_ETCD3_HOSTS only with a Patroni newer than 3.0
# (docs/operate/failover.md#set-up-failover).
namespace: /regent/

bootstrap:
  # Patroni reads this section once, when it creates the cell. Change it later with `patronictl edit-config`.
  dcs:
    # Patroni promotes only a standby that has confirmed every commit. While no standby is available, the primary commits alone and
    # there is no automatic failover. To stop writes in that case instead, add `synchronous_mode_strict: true`.
    synchronous_mode: true
    # The synchronous standby has all commits, so lag in other WAL, such as that of vacuum, must not prevent its promotion.
    maximum_lag_on_failover: 1073741824
    # 20 seconds is the shortest leader timeout that Patroni allows. It must be at least loop_wait + 2 * retry_timeout.
    ttl: 20
    loop_wait: 1
    retry_timeout: 9
    # If PostgreSQL crashes, promote the standby immediately instead of waiting for crash recovery.
    primary_start_timeout: 0
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        # By default, a broker opens up to 46 connections.
        max_connections: 200
        # Raise this to about a quarter of the server's memory.
        shared_buffers: 256MB
        max_wal_size: 4GB
        wal_keep_size: 1GB
        # Without a limit, the replication slot of an unavailable standby would fill the primary's disk.
        max_slot_wal_keep_size: 32GB
        autovacuum_naptime: 4s
  initdb:
    - encoding: UTF8
    - locale: C.UTF-8
    - data-checksums

postgresql:
  authentication:
    superuser:
      username: postgres
    replication:
      username: replicator
  basebackup:
    checkpoint: fast
  parameters:
    unix_socket_directories: ""
  # `samenet` is every subnet that the server is attached to. Add the networks of brokers and standbys that are elsewhere.
  pg_hba:
    - host all all samenet scram-sha-256
    - host replication replicator samenet scram-sha-256
