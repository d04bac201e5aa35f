# A Flask application with SQLite. The stack NAME answers at https://NAME.DOMAIN. ../README.md has the commands.

services:
  # One replica: the old task stops before the new one opens the database, and requests wait meanwhile.
  web:
    build: .
    volumes:
      - data:/data
      - dumps:/dumps
    deploy:
      labels:
        skep.http: ${COMPOSE_PROJECT_NAME}.${DOMAIN}

volumes:
  data:
  # Back up this one. The files of an open database do not fit together.
  dumps:
