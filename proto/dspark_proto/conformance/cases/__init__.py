"""The cases, one module for each role and topic; `catalogue` lists the modules."""
