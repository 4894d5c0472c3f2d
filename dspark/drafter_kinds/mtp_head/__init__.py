"""How an MTP head drafts in a worker."""
