"""Runs a dspark cluster on Kubernetes, which supervises the pods, so no launcher process keeps running.

`manifests` turns a cluster file into objects. `verbs` carries out `launch`, `apply`, `status` and the other commands
through `kubectl`. No pod runs a module of this package.
"""
