# Runs the broker and PostgreSQL. Build the regent image first; see Containerfile.
#   POSTGRES_PASSWORD=... REGENT_JWT_SECRET=... docker compose -f packaging/compose.yaml up -d
name: regent
services:
  regent:
    image: regent:latest
    environment:
      REGENT_PG_HOST: postgres
      REGENT_PG_USER: regent
      REGENT_PG_PASSWORD: ${POSTGRES_PASSWORD:?set a password for the database}
      REGENT_PG_DATABASE: regent
      # Generate the secret with: openssl rand -hex 32
      # To get a token: docker compose exec regent regent token --role admin
      REGENT_JWT_SECRET: ${REGENT_JWT_SECRET:-}
      # With REGENT_JWT_ENABLED=false, the broker needs no secret, and anyone who can reach it has full access.
      REGENT_JWT_ENABLED: ${REGENT_JWT_ENABLED:-true}
    # Published on localhost only, because the broker serves plain HTTP.
    ports: ["127.0.0.1:6632:6632"]
    # Holds the disk spool, which buffers pushes while the database is unavailable.
    volumes: ["spool:/var/lib/regent"]
    depends_on:
      postgres: { condition: service_healthy }
    restart: unless-stopped
    stop_grace_period: 60s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      test: ["CMD", "bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/6632 && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && grep -q ' 200 ' <&3"]
      interval: 10s
      timeout: 5s
      retries: 3

  postgres:
    image: postgres:17
    # Allows enough connections for two brokers, and runs autovacuum often enough for frequently updated rows.
    command: [postgres, -c, max_connections=100, -c, autovacuum_naptime=4s, -c, max_wal_size=4GB]
    environment:
      POSTGRES_USER: regent
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set a password for the database}
      POSTGRES_DB: regent
    volumes: ["database:/var/lib/postgresql/data"]
    restart: unless-stopped
    stop_grace_period: 60s
    shm_size: 256mb
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -h 127.0.0.1 -U regent"]
      interval: 2s
      timeout: 5s
      retries: 30

volumes:
  spool:
  database:
