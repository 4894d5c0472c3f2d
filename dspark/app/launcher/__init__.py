"""`dspark launch`: starts, watches and stops the roles that a cluster file describes.

One supervisor drives one agent per host; local processes, ssh, Slurm and Ray differ only in how an agent is reached.
Kubernetes and systemd supervise by themselves, and get the same command lines as manifests and units.
"""
