target: target
threads: 1
slots: 4
max-context: 128
log_format: json
served-model-name: [mine, default]
fixed-depth: true
request-groups: 2
enable-prefix-caching: no
speculative-config: {method: dspark, model: run/checkpoint, num_speculative_tokens: 2}
override-generation-config: {temperature: 0.5}
tp: 2
copy: off
quantization: int8
