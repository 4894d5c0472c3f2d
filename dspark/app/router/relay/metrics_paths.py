"""What the relay serves on the router's `metrics_port`, beside HAProxy's own `/metrics`."""

PREFIX = "/metrics/"
RELAY_PATH = f"{PREFIX}relay"
"""The relay's own series."""
TARGETS_PATH = f"{PREFIX}targets"
"""The addresses of all roles, for Prometheus's `http_sd_configs`."""
TARGETS_FILE = "prometheus-targets.json"
"""The file with those addresses, which the launcher keeps in the router's folder."""
