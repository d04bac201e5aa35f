#!/bin/sh
# Runs in the container of the database: `dump` before each backup of the volume dumps, and `load` after its restore.
set -e
MYSQL_PWD=$(cat /run/secrets/db_password)
export MYSQL_PWD
case $1 in
    dump) mariadb-dump --user wordpress --single-transaction --no-tablespaces wordpress > /dumps/wordpress.sql ;;
    load) mariadb --user wordpress wordpress < /dumps/wordpress.sql ;;
    *) echo "usage: database.sh dump | load" >&2 && exit 2 ;;
esac
