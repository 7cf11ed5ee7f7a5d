#!/usr/bin/env bash
# Configuration files from templates begin or end with ---. As in etcd, the first document is read.
. "$(dirname "$0")/../server.sh"

printf '%s\n' --- "$(config)" >first.yml
printf '%s\n' "$(config)" --- >last.yml
for file in first.yml last.yml; do
  start --config-file "$file"
  ctl put a b
  stop
done
