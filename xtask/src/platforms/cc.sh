#!/bin/sh
# Stands in for the C compiler and the archiver of a system whose SDK is not here: it makes the output file, empty.
previous=
for word; do
  case $previous$word in
    -out:*) : >"${word#-out:}" ;;
    -o*) [ "$word" = -o ] || : >"$word" ;;
    -Fo*) : >"${word#-Fo}" ;;
    *.a) : >>"$word" ;;
  esac
  previous=
  [ "$word" != -o ] || previous=-o
done
