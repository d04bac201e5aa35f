#!/bin/sh
# Stands in for the servers that docs/guides/production.md uses: DNS, Docker Hub, Let's Encrypt, a bucket and ntfy.
# Run it in a network namespace. It returns when they answer, and they end with the namespace of processes.
#
# $1: target/test-clients. $2: a new directory; machines have to trust its file roots.pem.
# $3: an address of this namespace. $4: the address of the reader's server.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
clients=$1 files=$2 address=$3 server=$4
mkdir -p "$files/s3/backups"
cd "$files"
export HOME="$files" no_proxy='*'

"$here/../examples/images.py" "$clients" hub python postgres
names=DNS:registry-1.docker.io,DNS:acme-v02.api.letsencrypt.org,DNS:s3.example.com,DNS:ntfy.sh
new_key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
# shellcheck disable=SC2086 # several words
{
    openssl req -x509 $new_key -subj /CN=root -keyout root.key -out roots.pem
    openssl req -x509 $new_key -subj /CN=internet -keyout key.pem -out certificate.pem -CA roots.pem -CAkey root.key \
        -addext basicConstraints=CA:FALSE -addext "subjectAltName=$names"
} 2> openssl.log

cat > pebble.json <<END
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
    "certificate": "certificate.pem", "privateKey": "key.pem", "httpPort": 80, "tlsPort": 443}}
END
cat > Caddyfile <<'END'
{
    admin off
    auto_https off
}
(certificate) {
    tls certificate.pem key.pem
    log
}
https://registry-1.docker.io {
    import certificate
    root * hub
    respond /v2/ 200
    @manifest path_regexp manifest ^/v2/library/(\w+)/manifests/
    @blob path_regexp blob /blobs/sha256:(\w+)$
    header @manifest Content-Type application/vnd.oci.image.manifest.v1+json
    rewrite @manifest /manifests/{re.manifest.1}
    rewrite @blob /blobs/sha256/{re.blob.1}
    file_server
}
https://acme-v02.api.letsencrypt.org {
    import certificate
    rewrite /directory /dir
    reverse_proxy https://127.0.0.1:14000 {
        header_up Host {host}
        transport http {
            tls_insecure_skip_verify
        }
    }
}
https://s3.example.com {
    import certificate
    reverse_proxy 127.0.0.1:9000
}
https://ntfy.sh {
    import certificate
    respond 200
}
END

"$clients/pebble/usr/bin/pebble-challtestsrv" -http01= -https01= -tlsalpn01= -dns01 "$address:53" \
    -management 127.0.0.1:8055 -defaultIPv6= -defaultIPv4 "$address" > dns.log 2>&1 &
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 "$clients/pebble/usr/bin/pebble" -dnsserver "$address:53" -config pebble.json \
    > pebble.log 2>&1 &
"$clients/rclone/rclone" serve s3 --addr 127.0.0.1:9000 --auth-key your-key-id,your-secret-key s3 > s3.log 2>&1 &
"$clients/caddy/bin/caddy" run > caddy.log 2>&1 &

ask() {
    curl --silent --show-error --insecure --retry 60 --retry-delay 1 --retry-connrefused "$@"
}
for name in shop staging; do
    ask --fail --data "{\"host\": \"$name.example.com\", \"addresses\": [\"$server\"]}" http://127.0.0.1:8055/add-a
done
ask --fail https://127.0.0.1:15000/roots/0 >> roots.pem
ask --output /dev/null --connect-to "::$address:" https://s3.example.com
