# nginx passes each request to an application, which stores an order in PostgreSQL and in Redis.
# tests/tests/clusters/applications/shop builds the images shop-base and shop-database, and deploys this file.
x-policy: &policy
  update_config: &update {order: start-first, monitor: 500ms}
  rollback_config: *update
  restart_policy: {delay: 200ms}

# Only the first success matters here, and each probe costs CPU time.
x-check: &check {interval: 30s, start_period: 60s, start_interval: 200ms}

services:
  web:
    image: shop-base
    command: [nginx, -e, stderr, -c, /etc/nginx.conf]
    stop_signal: SIGQUIT
    configs: [{source: nginx, target: /etc/nginx.conf}]
    ports: ["8080:80"]
    depends_on:
      app: {condition: service_healthy}
    deploy: {<<: *policy, replicas: 2}

  app:
    image: shop-app
    build:
      context: app
      args: {VERSION: "${VERSION}"}
    secrets: [password]
    healthcheck: {<<: *check, test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1/version"]}
    depends_on:
      migrate: {condition: service_completed_successfully}
      cache: {condition: service_healthy}
    deploy: {<<: *policy, replicas: 2}

  migrate:
    image: shop-base
    command: [sql, "create table if not exists orders (id uuid primary key)"]
    secrets: [password]
    depends_on:
      db: {condition: service_healthy}
    deploy:
      mode: replicated-job
      restart_policy: {condition: on-failure, delay: 200ms}

  db:
    image: shop-database
    secrets: [password]
    volumes: ["db:/data"]
    healthcheck: {<<: *check, test: [CMD, pg_isready, -q, -h, 127.0.0.1]}
    deploy: *policy

  cache:
    image: shop-base
    command: [redis-server, --dir, /data, --protected-mode, "no", --appendonly, "yes", --appendfsync, always]
    volumes: ["cache:/data"]
    healthcheck: {<<: *check, test: [CMD, redis-cli, -e, ping]}
    deploy: *policy

volumes:
  db:
  cache:

configs:
  nginx: {file: nginx.conf}

secrets:
  password: {file: password.txt}
