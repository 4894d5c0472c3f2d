"""What a verifier tells its operator: metrics, alarms and traces. The engine and the vLLM plugin share it."""
