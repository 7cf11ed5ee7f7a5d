apiVersion: v2
name: etcd
description: For TestChart. It has the names, labels, URLs, paths and Secrets of Bitnami's etcd chart 12.0.20, and runs plain etcd
version: 12.0.20
