#!/usr/bin/env bash
# Prometheus asks for gzip at every scrape, and etcd answers with a tenth of the bytes.
. "$(dirname "$0")/../server.sh"

serve
plain=$(curl -sSf -m 30 "http://$endpoint/metrics" | wc -c)
packed=$(curl -sSf -m 30 -H 'Accept-Encoding: gzip' "http://$endpoint/metrics" | wc -c)
((plain > 1000 && packed < plain / 3)) || fail "$plain bytes plain, $packed with gzip"
