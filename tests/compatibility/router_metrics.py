"""What a cluster's router offers to Prometheus, for the recorder and for the test that compares it."""

import httpx

from tests.compatibility import meanings
from tests.support.processes import wait_until

PORT = 8404
ROLES = {"router", "verifier", "worker"}


def describe():
    """Return the router's metrics, and the labels of each role in the list of scrape targets."""
    with httpx.Client(base_url=f"http://127.0.0.1:{PORT}", timeout=120, trust_env=False) as client:

        def list_labels_of_all_roles():
            # The launcher writes the list once a second, so it may still lack a role.
            answer = client.get("/metrics/targets")
            groups = answer.json() if answer.is_success else []
            labels_by_role = {group["labels"]["role"]: group["labels"] for group in groups}
            return labels_by_role if labels_by_role.keys() >= ROLES else None

        labels_by_role = wait_until(list_labels_of_all_roles)
        own_metrics = meanings.metrics(client.get("/metrics").raise_for_status().text)
    return {"relay_metrics": own_metrics, "labels_by_role": labels_by_role}
