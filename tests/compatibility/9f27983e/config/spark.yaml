target: target
threads: 1
slots: 4
max-context: 128
log_format: json
served-model-name: [mine, default]
fixed-depth: true
request-groups: 2
enable-prefix-caching: no
speculative-config: {method: mtp, num_speculative_tokens: 2}
override-generation-config: {temperature: 0.5}
prefix-cache-gib: 0.5
reasoning-parser: none
allowed-origins: [http://localhost:3000]
reasoning-budget: 256
default-chat-template-kwargs: {enable_thinking: false}
chat-template-file: template.jinja
prefix-cache-dir: prefixes
prefix-cache-dir-gib: 2
join-listen: 127.0.0.1:7790
lenders: 1
rpc: 127.0.0.1:50052
mmproj: mmproj.gguf
image-max-tokens: 256
max-num-batched-tokens: 128
mmproj-offload: no
image-min-tokens: 64
spec-method: mtp
shutdown-timeout: 300
public-metrics: yes
vllm-metrics: yes
temp: 0.6
top-p: 0.9
top-k: 20
min-p: 0.05
repeat-penalty: 1.1
presence-penalty: 0.5
frequency-penalty: 0.25
max-tokens: 512
pipeline-parallel-size: 2
progress-deadline-s: 300
no-api-key: yes
private-network: yes
allow-zero-weights: yes
worker: [tcp://127.0.0.1:7777, tcp://127.0.0.1:7778]
secret-file: link.secret
