"""The MTP head that a target brings: where its files are, and its network on either engine."""
