"""The MTP head that a target brings: where its files are, its network, and how it drafts in a worker."""
