"""Who may reach a process: API keys, secrets, certificates, origins and host names."""
