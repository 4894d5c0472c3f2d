"""Pairs two machines with a short code, and keeps an encrypted link of byte streams between them.

The *host* runs `dspark serve` and listens. A *guest* runs `dspark join` and connects to it, so only the host needs an
open port. A link comes about in three steps:

1. Discovery (`discovery`, `networks`). The guest finds the host's address by mDNS, unless the user gives it.
2. Pairing (`codes`, `invitation`, `store`). Once, the machines prove to each other that they know the same code, and
   exchange their public keys.
3. The link (`host`, `guest`, `link`). One ZeroMQ connection, encrypted and authenticated by CURVE with those keys,
   carries all streams. Either side opens a stream by naming a *service* of the other.

On the host, `ports` opens and announces the ports, and `incoming` authenticates connections. A guest makes them in
`dialing`.

This package does the I/O for the protocol in `dspark_proto.join`. It does not read what the streams carry, but `pacing`
keeps file transfers from delaying drafts.
"""
