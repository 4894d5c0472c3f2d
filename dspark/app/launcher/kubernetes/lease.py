"""Locks a cluster with a Kubernetes Lease, so that two commands never change it at once, wherever they run.

The holder renews the Lease every few seconds. A second command watches the Lease: a renewal shows that the holder is
alive, and `DURATION_S` without one that it has died. No two clocks are compared, so they need not agree.

A command that has lost its Lease changes nothing more.
"""

import getpass
import os
import secrets
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from time import monotonic, sleep

from dspark.app.launcher.kubernetes.kubectl import Kubectl
from dspark.app.launcher.kubernetes.manifests import INSTANCE, MANAGED_BY, KubernetesObject
from dspark.errors import UserError

DURATION_S = 30
RENEWAL_INTERVAL_S = 5.0
WATCH_INTERVAL_S = 1.0
REQUIRED_VERBS = ("get", "create", "patch", "delete")
_HOLDER_POINTER = "/spec/holderIdentity"


class ClusterLease:
    """A cluster's lock. `command` is the dspark command that wants it, and is shown to other commands."""

    def __init__(self, kubectl: Kubectl, cluster_name: str, command: str) -> None:
        self._kubectl = kubectl
        self._cluster_name = cluster_name
        self._labels = {MANAGED_BY: "dspark", INSTANCE: cluster_name}
        self._name = f"Lease/{cluster_name}-dspark-lock"
        # Jobs in containers can agree in user, host and process id, so the random part tells them apart.
        process = f"process {os.getpid()}, id {secrets.token_hex(4)}"
        self._identity = f"`dspark {command}` of {_user_name()} on {socket.gethostname()} ({process})"
        self._is_held = False

    @contextmanager
    def held(self) -> Iterator[None]:
        """Hold the Lease during the block. Raises UserError if another command has it."""
        if not self._kubectl.is_allowed(REQUIRED_VERBS, "coordination.k8s.io", "leases"):
            remedy = f"ask for the verbs {', '.join(REQUIRED_VERBS)} on leases.coordination.k8s.io"
            print(f"you may not use Leases, so others could change the cluster at the same time: {remedy}", flush=True)
            yield
            return
        self._acquire()
        self._is_held = True
        released = threading.Event()
        threading.Thread(target=self._keep_renewing, args=(released,), daemon=True).start()
        try:
            yield
        finally:
            released.set()
            with suppress(UserError):  # another command holds it by now, or it will expire
                self.confirm()
                self._kubectl.run("delete", self._name, "--ignore-not-found", "--wait=false")
            self._is_held = False

    def confirm(self) -> None:
        """Renew the Lease, or raise UserError if it was lost, as by a command that has been suspended."""
        if not self._is_held:
            return
        try:
            self._kubectl.patch(self._name, {"/spec/renewTime": _now()}, expected={_HOLDER_POINTER: self._identity})
        except UserError:
            current_lease = self._fetch()
            if current_lease and _holder_of(current_lease) == self._identity:
                raise
            successor = f" to {_holder_of(current_lease)}" if current_lease else ""
            problem = f"this command has lost its lock on {self._cluster_name}{successor}, and changes nothing more"
            raise UserError(f"{problem}: see `dspark status`") from None

    def _keep_renewing(self, released: threading.Event) -> None:
        while not released.wait(RENEWAL_INTERVAL_S):
            with suppress(UserError):  # the next change of an object confirms the Lease itself, and reports this
                self.confirm()

    def _acquire(self) -> None:
        try:
            self._create()
            return
        except UserError as error:
            if "AlreadyExists" not in str(error):
                raise
        expired_lease = self._await_release_or_expiry()
        try:
            if expired_lease is None:
                self._create()
            else:
                version = {"/metadata/resourceVersion": expired_lease["metadata"]["resourceVersion"]}
                self._kubectl.patch(self._name, {"/spec": self._new_spec()}, expected=version)
                print(f"taking over from {_holder_of(expired_lease)}, which has stopped renewing its lock", flush=True)
        except UserError:
            if competing_lease := self._fetch():
                raise self._in_use_error(competing_lease) from None
            raise

    def _await_release_or_expiry(self) -> KubernetesObject | None:
        """Return the Lease once it has expired, or None once it is gone. Raises UserError if its holder is alive."""
        initial_lease = self._fetch()
        if initial_lease is None:
            return None
        if not self._labels.items() <= initial_lease["metadata"].get("labels", {}).items():
            raise UserError(f"{self._name} exists, and dspark has not made it: give the cluster another `name`")
        duration_s = initial_lease["spec"].get("leaseDurationSeconds", DURATION_S)
        holder = _holder_of(initial_lease)
        print(f"{holder} has locked {self._cluster_name}: watching it for up to {duration_s} s", flush=True)
        expires_at_s = monotonic() + duration_s
        while current_lease := self._fetch():
            if current_lease["spec"] != initial_lease["spec"]:
                raise self._in_use_error(current_lease)
            if monotonic() > expires_at_s:
                break
            sleep(WATCH_INTERVAL_S)
        return current_lease

    def _in_use_error(self, lease: KubernetesObject) -> UserError:
        since = lease["spec"].get("acquireTime", "").partition(".")[0].replace("T", " ")
        problem = f"{_holder_of(lease)} has been changing {self._cluster_name} since {since} UTC"
        return UserError(f"{problem}: wait for it, or end it with Ctrl-C")

    def _fetch(self) -> KubernetesObject | None:
        return self._kubectl.get(self._name).get(self._name)

    def _create(self) -> None:
        metadata = {"name": self._name.removeprefix("Lease/"), "labels": self._labels}
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}
        self._kubectl.create([lease | {"spec": self._new_spec()}])

    def _new_spec(self) -> KubernetesObject:
        now = _now()
        return {
            "holderIdentity": self._identity,
            "leaseDurationSeconds": DURATION_S,
            "acquireTime": now,
            "renewTime": now,
        }


def _holder_of(lease: KubernetesObject) -> str:
    return str(lease["spec"].get("holderIdentity", "an unknown command"))


def _user_name() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        return f"user {os.getuid()}"


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
