# A Django application with PostgreSQL, a worker and a migration. The stack NAME answers at https://NAME.DOMAIN.
# ../README.md has the commands.

x-django: &django
  build: .
  init: true
  environment:
    SITE: ${COMPOSE_PROJECT_NAME}.${DOMAIN}
  secrets: [db_password, secret_key]
  depends_on:
    migrate: {condition: service_completed_successfully}

services:
  web:
    <<: *django
    deploy:
      replicas: 2
      labels:
        skep.http: ${COMPOSE_PROJECT_NAME}.${DOMAIN}
        skep.http.compress: "true"

  worker:
    <<: *django
    command: python manage.py confirm_orders
    restart: always

  # Runs once for each new image. If it fails, web and worker keep their version.
  migrate:
    <<: *django
    command: python manage.py migrate --noinput
    depends_on:
      db: {condition: service_healthy}

  db:
    # The exact version, so that the database restarts only when you change this line.
    image: postgres:17.6
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes:
      - db:/var/lib/postgresql/data
    healthcheck:
      # Over TCP: while the image creates the database, a temporary server answers on the socket.
      test: pg_isready --host 127.0.0.1 --username shop
      interval: 5s
      start_period: 2m
    stop_grace_period: 1m

volumes:
  db:
    labels:
      # What a backup stores. The files of a running database do not fit together.
      skep.backup.archive: pg_basebackup -U shop -D - -F tar -X fetch -c fast

# Created once, so neither the repository nor a pipeline has the values.
secrets:
  db_password: {external: true, name: "${COMPOSE_PROJECT_NAME}_db_password"}
  secret_key: {external: true, name: "${COMPOSE_PROJECT_NAME}_secret_key"}
