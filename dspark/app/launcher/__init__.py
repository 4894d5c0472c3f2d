"""`dspark launch`: starts, watches and stops the processes (*roles*) that a cluster file describes.

A supervisor drives an agent on each host. The *launch backends* (local, ssh, Slurm and Ray) differ only in how an agent
is reached. Kubernetes and systemd supervise by themselves, and get the same command lines as manifests and units.

A *router backend* is something else: a replica to which the router sends requests.
"""
