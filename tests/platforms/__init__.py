"""The tests on other platforms: a mock GPU, RDMA, Windows, and installations outside the checkout."""
