apiVersion: v2
name: rutile
description: A MySQL-compatible distributed SQL database
type: application
version: 0.6.0
appVersion: 0.6.0
# The `sleep` action of a preStop hook needs 1.30.
kubeVersion: ">=1.30.0-0"
keywords: [database, mysql, sql]
