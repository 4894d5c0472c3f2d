"""A cluster in Kubernetes, which supervises the roles by itself, so that nothing of the launcher keeps running.

`manifests` turns a cluster file into objects. `verbs` carries out `launch`, `apply`, `status` and the other commands
through `kubectl`. No pod runs a module of this package.
"""
