"""The conformance cases, in one module for each role and topic. `catalogue` lists the modules."""
