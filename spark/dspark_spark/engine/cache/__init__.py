"""The prefix cache, which lets a request reuse the KV entries that earlier requests have computed.

The KV cache is not paged. Each running request has a *slot*, and the unit of caching is a whole *text*: the prompt and
the answer of one request. A text stays in its slot after its request has ended. When it loses the slot, it can be
offloaded to RAM. Independently of that, it can be written to disk.

- `prefix_cache` matches a new request against the cached texts, and gives it a slot. Start reading there.
- `slot_table` knows the text of each slot, and chooses which one to evict. `config` has the sizes.
- `index` knows which blocks of tokens are cached, and what evicting a text would cost.
- `ram_tier` holds the texts that have lost their slots, and `shared_pieces` lets them share common prefixes.
- `score_cache` holds the logprobs of prompts, and `scored_prompts` gives them to the requests that score theirs.
- `disk_tier` and `disk_writer` keep texts across restarts, in the files of `prefix_names` and `prefix_files`.
- `transfers` copies KV entries between slots and RAM, in the time that `transfer_scheduler` allows.
- `hand_over` carries the texts to the next target, when machines come and go.
- `pool` counts the memory that the slots occupy.
- `state_cache`, `window_cache` and `checkpoints` serve targets with a recurrent state or a sliding window.
"""
