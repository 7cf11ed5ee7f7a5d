#!/usr/bin/env bash
# "openssl req -x509" makes a certificate that is marked as an authority. A server must be able to use it, and a client
# to trust the same file (etcd-io/etcd 4615, lightningnetwork/lnd 5450).
. "$(dirname "$0")/../server.sh"

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem -out cert.pem -days 30 \
  -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1,DNS:localhost
SCHEME=https
serve --cert-file cert.pem --key-file key.pem
expect "a put" OK "$(ctl --cacert cert.pem put a b)"
