#!/usr/bin/env bash
# A client's own certificate (CA:FALSE) as --trusted-ca-file admits only that client. Certificates that its key signs
# must be refused, or it could name itself root.
. "$(dirname "$0")/../server.sh"

new_key=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes)
leaf=(-x509 -days 30 -addext 'basicConstraints=critical,CA:FALSE')
openssl req "${new_key[@]}" "${leaf[@]}" -keyout server.key -out server.pem -subj /CN=server \
  -addext subjectAltName=IP:127.0.0.1
openssl req "${new_key[@]}" "${leaf[@]}" -keyout alice.key -out alice.pem -subj /CN=alice
openssl req "${new_key[@]}" -keyout root.key -out root.csr -subj /CN=root
echo basicConstraints=CA:FALSE >root.ext
openssl x509 -req -in root.csr -CA alice.pem -CAkey alice.key -CAcreateserial -days 30 -out root.pem -extfile root.ext

SCHEME=https serve --cert-file server.pem --key-file server.key --client-cert-auth --trusted-ca-file alice.pem
health() { curl -s -m 30 --cacert server.pem --cert "$1.pem" --key "$1.key" "https://$endpoint/health"; }
[[ $(health alice) == *true* ]] || fail "the pinned client is refused"
expect "the answer to a certificate that the pinned client signed" "" "$(health root)"
