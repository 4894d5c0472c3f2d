"""Which GGUF of a repository a name stands for, on the hub and in the cache."""

import os
import shutil
from unittest.mock import Mock

import huggingface_hub
import pytest

from dspark.app.doctor import model_doctor
from dspark.drafters import draft_model
from dspark.drafters.mtp import companion
from dspark.drafters.register import kind_of
from dspark.hub import hub_api
from dspark.hub.gguf_names import pick
from dspark.hub.hub import locate, locate_drafter
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import INDEX, SINGLE
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.hub.other_programs import put
from tests.dspark.models.gguf_files import write_gguf

BESIDE = ["dflash-m-Q8_0.gguf", "dspark-m-Q8_0.gguf", "eagle3-m-Q8_0.gguf", "mmproj-Q8_0.gguf", "mtp-m-Q8_0.gguf"]
PARTS = ["Q8_0/m-Q8_0-00001-of-00002.gguf", "Q8_0/m-Q8_0-00002-of-00002.gguf"]


@pytest.mark.parametrize(
    ("names", "tag", "picked"),
    [
        ([*BESIDE, "m-Q8_0.gguf"], "Q8_0", "m-Q8_0.gguf"),
        ([*BESIDE, "m-Q8_0.gguf"], "m-Q8_0", "m-Q8_0.gguf"),
        ([*BESIDE, "m-Q8_0.gguf"], "dspark-m-Q8_0.gguf", "dspark-m-Q8_0.gguf"),
        ([*BESIDE, "m-BF16.gguf"], "Q8_0", None),
        (["m-BF16.gguf", "m-Q8_0.gguf", "m-q4_k_m.gguf"], "", "m-q4_k_m.gguf"),
        (["m-BF16.gguf", "m-Q8_0.gguf"], "", "m-Q8_0.gguf"),
        (["README.md", "imatrix.gguf", "m-BF16.gguf", "m-Q6_K.gguf"], "", "m-BF16.gguf"),
        (["m-bf16.gguf", "m.f16.gguf"], "F16", "m.f16.gguf"),
        (["m-Q4_K_M.gguf"], "Q4_K", None),
        (["m-Q4_K_M-imat.gguf"], "Q4_K_M", "m-Q4_K_M-imat.gguf"),
        (["m-Q4_K_M-imat.gguf", "m-Q4_K_M.gguf"], "m-Q4_K_M", "m-Q4_K_M.gguf"),
        ([*reversed(PARTS), "n-Q8_0.gguf"], "Q8_0", PARTS[0]),
        (PARTS, "m-Q8_0-00002-of-00002.gguf", PARTS[0]),
        (["m_q8_0.gguf"], "Q8_0", "m_q8_0.gguf"),
        (["m-imatrix-Q8_0.gguf", "mmproj-Q8_0.gguf"], "Q8_0", "m-imatrix-Q8_0.gguf"),
        (["mmproj-Q8_0.gguf"], "", None),
        (["MTP/m-Q8_0-MTP.gguf", "m-Q8_0.gguf"], "Q8_0", "m-Q8_0.gguf"),
        (["MTP/m-Q8_0-MTP.gguf", "m-MTP-Q6_K.gguf"], "", "m-MTP-Q6_K.gguf"),
        (["MTP/m-Q8_0-MTP.gguf"], "Q8_0", None),
        (["base/m-tuned-Q8_0.gguf", "tuned/m-F16.gguf", "tuned/m-Q8_0.gguf"], "tuned", "tuned/m-Q8_0.gguf"),
        (["base/m-F16.gguf", "tuned/m-F16.gguf", "tuned/m-Q8_0.gguf"], "tuned/f16", "tuned/m-F16.gguf"),
        (["base/m-F16.gguf"], "tuned/m-F16", None),
        (["m-DFlash2-Q8_0.gguf", "m-Q8_0.gguf"], "Q8_0", "m-Q8_0.gguf"),
        (["m-DFlash2-Q8_0.gguf", "m-Q2_0.gguf"], "Q8_0", "m-DFlash2-Q8_0.gguf"),
    ],
)
def test_the_file_is_the_one_that_llama_cpp_picks(names, tag, picked):
    assert pick(names, tag) == picked


@pytest.mark.parametrize(
    ("variants", "tag", "picked"),
    [
        ("F16 PQ2_0-mtp PQ2_0 PTQ1_0-mtp PTQ1_0 Q2_0-mtp Q2_0 mmproj-Q8_0", "", "Q2_0-mtp"),
        ("DFlash2-BF16 DFlash2-Q8_0 PQ2_0-MTP-Q8_0 PQ2_0 PTQ1_0 Q2_0", "", "PQ2_0-MTP-Q8_0"),
        ("DFlash2-BF16 DFlash2-Q8_0 PQ2_0-MTP-Q8_0 PQ2_0 PTQ1_0 Q2_0", "Q2_0", "Q2_0"),
        ("F16 PQ2_0 PTQ1_0", "", "PQ2_0"),
        ("F16 PQ2_0 Q2_0 Q2_g64 dspark-Q4_1", "", "Q2_g64"),
        ("F16 Q2_0 Q4_K_M", "", "Q4_K_M"),
        ("PQ2_0 Q6_K", "", "Q6_K"),
    ],
)
def test_a_ternary_model_comes_in_its_best_packing_and_with_its_head(variants, tag, picked):
    assert pick([f"m-2.5-{variant}.gguf" for variant in variants.split()], tag) == f"m-2.5-{picked}.gguf"


def choose_as_earlier_release(hub, tag, name):
    huggingface_hub.hf_hub_download("org/Tiny", name, revision=hub.commit)
    put(hub_api.folder_of("org/Tiny") / "dspark-chosen" / f"tag-{tag.lower()}", f"{hub.commit}/{name}")


def publish(hub, *names):
    """Publish files that hold their own names."""
    hub.files = {name: name.encode() for name in names}


@pytest.mark.parametrize("path", ["m-f16.gguf", "base/m-f16.gguf", "tuned/m-f16.gguf", "tuned/F16/m-f16.gguf"])
def test_an_address_fetches_its_file_although_namesakes_are_cached(hub, path):
    publish(hub, "base/m-f16.gguf", "m-f16.gguf", "tuned/F16/m-f16.gguf", "tuned/m-f16.gguf")
    huggingface_hub.hf_hub_download("org/Tiny", "base/m-f16.gguf")
    assert locate(f"{hub.endpoint}/org/Tiny/blob/main/{path}").download().read_text() == path


def test_a_name_that_several_files_have_is_refused(hub):
    publish(hub, "base/m-f16.gguf", "tuned/m-f16.gguf")
    choose_as_earlier_release(hub, "m-f16", "base/m-f16.gguf")
    with pytest.raises(ModelConfigError, match=r"give the tag base/m-f16\.gguf or tuned/m-f16\.gguf"):
        locate("org/Tiny:m-f16")


@pytest.mark.parametrize("cached", ["m-UD-Q4_K_M.gguf", "tuned-Q4_K_M.gguf"])
def test_a_wrong_choice_of_an_earlier_release_is_corrected(hub, cached):
    publish(hub, "m-Q4_K_M.gguf", cached)
    choose_as_earlier_release(hub, "Q4_K_M", cached)
    assert locate("org/Tiny:Q4_K_M").download().name == "m-Q4_K_M.gguf"


@pytest.mark.parametrize("newest_name", ["m-Q8_0.gguf", "renamed-Q8_0.gguf"])
def test_a_right_choice_of_an_earlier_release_keeps_its_version_after_one_request(hub, newest_name):
    hub.files = {"m-Q8_0.gguf": b"old"}
    choose_as_earlier_release(hub, "Q8_0", "m-Q8_0.gguf")
    hub.commit = "d" * 40
    hub.files = {newest_name: b"new"}
    hub.asked.clear()
    assert [locate("org/Tiny:Q8_0").download().read_bytes() for _ in range(2)] == [b"old", b"old"]
    assert len(hub.asked) == 1


def test_a_silent_hub_delays_only_one_start_of_a_cached_model(hub, monkeypatch):
    publish(hub, "m-Q8_0.gguf")
    choose_as_earlier_release(hub, "Q8_0", "m-Q8_0.gguf")
    monkeypatch.setattr(hub_api, "listing", Mock(side_effect=TimeoutError))
    assert all(locate("org/Tiny:Q8_0").is_whole for _ in range(2))
    assert hub_api.listing.call_count == 1


@pytest.mark.parametrize("name", ["org/Tiny:Q4_K_M", "org/Tiny"])
def test_without_the_hub_a_similar_file_is_not_taken_for_one_that_is_known_to_exist(hub, name):
    publish(hub, "m-Q4_K_M.gguf", "m-UD-Q4_K_M.gguf")
    locate("org/Tiny:UD-Q4_K_M").download()
    hub.status = (403, "")
    with pytest.raises(ModelConfigError, match="the download failed"):
        locate(name)


def test_a_head_that_an_earlier_release_took_for_the_model_is_forgotten(hub):
    hub.files = dict.fromkeys(["MTP/m-Q8_0-MTP.gguf", "m-Q8_0.gguf"], b"GGUF")
    choose_as_earlier_release(hub, "Q8_0", "MTP/m-Q8_0-MTP.gguf")
    assert locate("org/Tiny:Q8_0").path.name == "m-Q8_0.gguf"


def test_a_tag_that_fits_no_file_is_answered_with_the_usual_one(hub):
    hub.files = dict.fromkeys(["m-BF16.gguf", *PARTS, *BESIDE], b"")
    with pytest.raises(ModelConfigError, match=r"no GGUF for :Q2_K: .* as in org/Tiny:m-Q8_0; it has m-BF16, m-Q8_0$"):
        locate("org/Tiny:Q2_K").download()


def test_all_parts_of_a_split_gguf_are_downloaded(hub):
    hub.files = {PARTS[0]: b"1", PARTS[1]: b"2", "m-f16.gguf": b"b"}
    first = locate("org/Tiny:Q8_0").download()
    (first.parent.parent / PARTS[1]).unlink()  # an interrupted download
    assert [file.read_bytes() for file in sorted(locate("org/Tiny:Q8_0").download().parent.iterdir())] == [b"1", b"2"]
    hub.asked.clear()
    assert (locate("org/Tiny:m-Q8_0").download(), hub.asked) == (first, [])


def test_without_a_tag_every_role_takes_the_same_gguf(hub, tmp_path):
    """Such repositories often keep the config.json and the index of the model that they were made from."""
    write_gguf(tmp_path / "m.gguf")
    del hub.files[SINGLE]
    hub.files |= {INDEX: b"{}", "m-Q8_0.gguf": b"other", "m-Q4_K_M.gguf": (tmp_path / "m.gguf").read_bytes()}
    locate("org/Tiny:Q8_0").download()
    assert kind_of("org/Tiny") is draft_model
    with pytest.raises(ModelConfigError, match=r"no config\.json with safetensors weights"):
        locate_drafter("org/Tiny").download()
    identity = open_outline("org/Tiny").identity()
    hub.asked.clear()
    assert identity == open_target(str(tmp_path / "m.gguf")).identity() == open_target("org/Tiny").identity()
    assert (open_outline("org/Tiny").identity(), kind_of("org/Tiny"), hub.asked) == (identity, draft_model, [])


@pytest.mark.parametrize("first", ["org/Tiny:Q4_K_M", "org/Tiny"])
def test_a_later_commit_neither_hides_nor_replaces_a_cached_model(hub, first):
    hub.files |= {"m-Q4_K_M.gguf": b"old", "m-Q8_0.gguf": b"8"}
    path = locate(first).download()
    hub.commit, hub.files["m-Q4_K_M.gguf"] = "d" * 40, b"uploaded again"
    second = locate("org/Tiny:Q8_0").download()
    hub.asked.clear()
    assert (locate(first).download(), locate("org/Tiny:Q8_0").download(), hub.asked) == (path, second, [])
    assert second.name in model_doctor.examine("org/Tiny:Q8_0").facts


def test_only_a_download_of_that_file_by_another_tool_updates_it(hub):
    hub.files = {"m-Q4_K_M.gguf": b"old", "m-Q8_0.gguf": b"8"}
    huggingface_hub.hf_hub_download("org/Tiny", "m-Q4_K_M.gguf")
    locate("org/Tiny:Q4_K_M").download()
    hub.commit, hub.files["m-Q4_K_M.gguf"] = "d" * 40, b"new"
    huggingface_hub.hf_hub_download("org/Tiny", "m-Q8_0.gguf")
    assert locate("org/Tiny:Q4_K_M").download().read_bytes() == b"old"
    huggingface_hub.hf_hub_download("org/Tiny", "m-Q4_K_M.gguf")
    assert locate("org/Tiny:Q4_K_M").download().read_bytes() == b"new"


@pytest.mark.parametrize("name", ["org/Tiny:Q4_K_M", "org/Tiny"])
def test_without_the_hub_any_snapshot_will_do(hub, name, capsys):
    hub.files = {"m-Q4_K_M.gguf": b"oldest", "m-Q8_0.gguf": b"8"}
    os.utime(huggingface_hub.hf_hub_download("org/Tiny", "m-Q4_K_M.gguf"), (1, 1), follow_symlinks=False)
    for commit, file in (("d", "m-Q4_K_M.gguf"), ("e", "m-Q8_0.gguf")):
        hub.commit, hub.files["m-Q4_K_M.gguf"] = commit * 40, commit.encode()
        huggingface_hub.hf_hub_download("org/Tiny", file)
    hub.status = (503, "")
    assert (locate(name).download().read_bytes(), "taking m-Q4_K_M.gguf from the cache" in capsys.readouterr().err) == (
        b"d",
        True,
    )
    shutil.rmtree(hub.cache)
    hub.status = (403, "")
    with pytest.raises(ModelConfigError, match="hf download"):
        locate(name).download()


def test_a_drafter_in_the_cache_is_not_taken_for_its_model(hub):
    hub.files = {"dflash-m-Q8_0.gguf": b"drafter", "m-Q8_0.gguf": b"model"}
    huggingface_hub.hf_hub_download("org/Tiny", "dflash-m-Q8_0.gguf")
    assert locate("org/Tiny:Q8_0").download().read_bytes() == b"model"


def test_another_name_of_a_cached_file_does_not_fetch_its_new_upload(hub):
    hub.files = {"m-Q4_K_M.gguf": b"old"}
    path = locate("org/Tiny:Q4_K_M").download()
    hub.commit, hub.files["m-Q4_K_M.gguf"] = "d" * 40, b"new"
    assert [locate("org/Tiny").download(), locate("org/Tiny").download()] == [path, path]


def test_a_model_gets_the_head_that_is_named_after_it():
    heads = ["mtp-base-Q8_0.gguf", "mtp-tuned-F16.gguf"]
    assert companion.ranked(heads, "tuned-Q8_0.gguf")[0] == "mtp-tuned-F16.gguf"
