"""Writes the Secret of a cluster's generated keys. It outlives the cluster, so later releases' pods must fit it."""

import json
from pathlib import Path

import typer
import yaml

from dspark.app.cli import app
from dspark.app.launcher import cluster_file
from dspark.app.launcher.kubernetes import manifests

FOLDER = "kubernetes"
CLUSTER_FILE = "cluster.yaml"
SECRET_FILE = "secret.json"
CLUSTER = {
    "name": "chat",
    "backend": "kubernetes",
    "kubernetes": {"namespace": "serving", "image": "dspark:cpu", "models_claim": "models"},
    "target": "/models/target",
    "drafter": "/models/drafter",
    "router": {"port": 8000},
    "groups": {"main": {"replicas": 2}},
    "workers": {"pool": {}},
}
"""Its pods need all three keys."""


def read_cluster(folder):
    return cluster_file.read(typer.Context(typer.main.get_command(app)), folder / CLUSTER_FILE)


def find_secret_references(part):
    """Yield the name of the Secret and the key for each variable and mounted file in a part of some manifests."""
    if isinstance(part, dict):
        if reference := part.get("secretKeyRef"):
            yield reference["name"], reference["key"]
        if "secretName" in part:
            yield from ((part["secretName"], item["key"]) for item in part["items"])
        part = list(part.values())
    for inner_part in part if isinstance(part, list) else ():
        yield from find_secret_references(inner_part)


def record():
    """Write `FOLDER` into the working directory."""
    folder = Path(FOLDER)
    folder.mkdir()
    (folder / CLUSTER_FILE).write_text(yaml.safe_dump(CLUSTER))
    secret = manifests.new_generated_secret(read_cluster(folder))
    (folder / SECRET_FILE).write_text(json.dumps(secret, indent=1) + "\n")
