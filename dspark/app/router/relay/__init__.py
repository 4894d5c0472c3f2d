"""The relay, which lets a stream continue on another replica when its own dies or hangs.

HAProxy resends nothing once an answer has begun. So it sends streams to the relay, which sends them back to a private
frontend of HAProxy, and keeps each request with its journal. The relay chooses no replica, and checks no API key.
`dspark_spark.requests.relay_protocol` describes the journal.
"""
