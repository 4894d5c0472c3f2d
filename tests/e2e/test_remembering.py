"""Remembered answers over real processes: within one API key and salt, and across a restart only with a folder."""

import json

import pytest

from dspark.native import step_library
from tests.e2e.roles import BODY, await_workers, verifier

pytestmark = [pytest.mark.system, pytest.mark.skipif(step_library.library() is None, reason="needs the compiled pass")]
KEYS = "first-key-0123456789", "second-key-0123456789"


def steps(client, key=KEYS[0], **fields):
    """The text, and the passes that it took."""
    body, headers = BODY | {"max_tokens": 40, "temperature": 1, "seed": 1, **fields}, {"x-api-key": key}
    answer = client.post("/v1/completions", json=body, headers=headers).json()
    return answer["choices"][0]["text"], answer["speculation"]["rounds"] + answer["speculation"]["target_only_steps"]


@pytest.mark.expensive
def test_a_folder_keeps_a_workers_answers_for_the_same_key_salt_and_verifier(packed_pair, tmp_path):
    config, folder = tmp_path / "serve.yaml", tmp_path / "answers"
    config.write_text(json.dumps({"answers-folder": str(folder), "api-key": KEYS}))

    def started(work):
        with verifier("serve", packed_pair, "--config", config, model=str(packed_pair.drafter)) as client:
            client.headers["x-api-key"] = KEYS[0]
            await_workers(client, 1)
            return work(client)

    first, *_ = started(lambda client: [steps(client) for _ in range(4)])
    again, *others = started(lambda client: [steps(client), steps(client, KEYS[1]), steps(client, cache_salt="b")])
    assert again[0] == first[0]
    assert again[1] < first[1] / 2
    assert others == [first] * 2
    next(folder.glob("*-verifier.answers")).unlink()
    assert started(steps) == first, "it is another verifier now"


def test_a_target_without_a_drafter_copies_from_as_many_answers_as_it_may_keep(packed_pair):
    with verifier("serve", packed_pair, method="suffix", suffix_decoding_max_cached_requests=1) as client:
        first, again, _, forgotten = (steps(client, seed=seed) for seed in (1, 1, 2, 1))
    assert first[0] == again[0] == forgotten[0]
    assert again[1] < min(first[1], forgotten[1]) / 2
