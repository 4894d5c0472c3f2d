# One machine: an endpoint on http://127.0.0.1:8000 and two drafter workers.
name: laptop
target: embedded
groups:
  main: {ranks: 1, port: 8000}
workers:
  pool: {replicas: 2}
