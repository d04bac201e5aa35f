# WordPress with MariaDB. The stack NAME answers at https://NAME.DOMAIN. ../README.md has the commands.

services:
  # One replica, because plugins and uploads are in a volume. While its task is replaced, requests wait.
  web:
    image: wordpress:6-apache
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: wordpress
      WORDPRESS_DB_USER: wordpress
      WORDPRESS_DB_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes:
      - html:/var/www/html
      - ./uploads.ini:/usr/local/etc/php/conf.d/uploads.ini:ro
    depends_on:
      db: {condition: service_healthy}
    deploy:
      labels:
        skep.http: ${COMPOSE_PROJECT_NAME}.${DOMAIN}
        skep.http.max-body: 64m
        skep.allow-from: ${ALLOW_FROM}

  db:
    # The exact version, so that the database restarts only when you change this line.
    image: mariadb:11.8.3
    environment:
      MARIADB_DATABASE: wordpress
      MARIADB_USER: wordpress
      MARIADB_PASSWORD_FILE: /run/secrets/db_password
      MARIADB_RANDOM_ROOT_PASSWORD: "yes"
      MARIADB_AUTO_UPGRADE: "yes"
    secrets: [db_password]
    volumes:
      - db:/var/lib/mysql
      - dumps:/dumps
      - ./database.sh:/database.sh:ro
    healthcheck:
      # Over TCP: while the image creates the database, a temporary server answers on the socket.
      test: mariadb-admin --host 127.0.0.1 ping
      interval: 5s
      start_period: 2m
    stop_grace_period: 1m

volumes:
  db:
  # Back up these two. The files of a running database do not fit together.
  dumps:
  html:

secrets:
  db_password: {external: true, name: "${COMPOSE_PROJECT_NAME}_db_password"}
