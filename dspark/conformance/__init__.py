"""`dspark conformance`: runs the harness of `dspark_proto.conformance`, also on dspark's worker and verifier."""
