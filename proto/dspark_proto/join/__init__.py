"""The protocol of `dspark join`, without I/O: how a guest pairs with a host.

After the pairing, their encrypted link carries multiplexed byte streams. The drafting protocol's frames travel
unchanged in such a stream. Spec: SPEC.md, section "Joining".
"""
