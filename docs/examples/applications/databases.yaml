# The servers that an application can choose from. `run` mounts those that the image lacks.
x-mounted: &mounted
  image: laila-shop:dev
  volumes: ["db:/data", "${SERVER:-/nonexistent}/..:/server:ro"]

services:
  postgres:
    extends: {file: ../shop/compose.yaml, service: db}
  mysql: # with the database `app`, and the user `app` without a password
    <<: *mounted
    command:
      - sh
      - -ec
      - |
        server="/server/bin/mysqld --no-defaults --user=root --basedir=/server --datadir=/data/mysql --skip-log-bin"
        test -d /data/mysql || $$server --initialize-insecure
        echo "CREATE DATABASE IF NOT EXISTS app; CREATE USER IF NOT EXISTS app; GRANT ALL ON *.* TO app;" >/tmp/init
        # Without the last option, most clients would use TLS, which the lab cannot read.
        exec $$server --init-file=/tmp/init --mysqlx=OFF --skip-name-resolve --secure-file-priv=NULL --tls-version=
    healthcheck: &mysql-health
      test: [CMD, python3, -ISc, "import _socket; _socket.socket().connect(('127.0.0.1', 3306))"]
      interval: 2s
      retries: 60
  mariadb: # with the same database and user
    <<: *mounted
    command:
      - sh
      - -ec
      - |
        export LD_LIBRARY_PATH=/server/lib/$$(uname -m)-linux-gnu
        options="--no-defaults --user=root --basedir=/server --datadir=/data/mariadb --skip-name-resolve"
        test -d /data/mariadb || /server/bin/mariadb-install-db $$options --skip-test-db
        printf '%s app;\n' "CREATE DATABASE IF NOT EXISTS" "CREATE USER IF NOT EXISTS" "GRANT ALL ON *.* TO" >/tmp/init
        mkdir -p /run/mysqld
        exec /server/sbin/mariadbd $$options --init-file=/tmp/init --skip-ssl
    healthcheck: *mysql-health
  mongodb:
    <<: *mounted
    command: /server/bin/mongod --dbpath /data --bind_ip_all --quiet
    healthcheck:
      test: [CMD, python3, -ISc, "import _socket; _socket.socket().connect(('127.0.0.1', 27017))"]
      interval: 2s
      retries: 60
