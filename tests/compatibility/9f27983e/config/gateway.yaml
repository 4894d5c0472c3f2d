threads: 1
models:
  target: {served-model-name: [alias], max-context: 128}
