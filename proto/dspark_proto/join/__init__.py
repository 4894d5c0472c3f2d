"""The join protocol: how a guest pairs with a host, and what their encrypted link carries. Sans-IO.

It stands beside the wire protocol, whose frames travel unchanged in its streams. Spec: SPEC.md, section "Joining".
"""
