"""A target's built-in MTP head: finding its files, its network, and drafting with it in a worker."""
