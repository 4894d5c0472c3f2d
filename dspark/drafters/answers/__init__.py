"""Drafts by n-gram lookup in the target's earlier answers (`--remember-answers`)."""
