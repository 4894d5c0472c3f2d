"""The conformance cases, in one module for each role and topic. `catalogue` collects them."""
