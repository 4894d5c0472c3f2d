"""Which mmproj file a model gets, on disk and from the hub, and what a server says if it gets none."""

from copy import replace

import pytest

from dspark.app.serving import model_setup
from dspark.app.storage import pulling
from dspark.errors import UserError
from dspark.images import mmproj
from dspark.images.encoder import MtmdEncoder
from dspark.models.engines.llama_cpp import llama_install
from dspark.random_models.tiny_pair import write_target
from dspark.startup import encoder_choice, memory
from dspark.startup.settings import ModelOptions
from dspark.targets.source import locate
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.dspark.hub.other_programs import home, pulled  # noqa: F401 (a fixture)
from tests.dspark.images.text_model import write_model
from tests.support.changed_weights import fill_with_zeros
from tests.support.tiny_vision import write_mmproj

NO_DRAFTS = '{"num_speculative_tokens": 0}'


def find(target):
    found = mmproj.find(locate(str(target)))
    return found and found.path.name


def start(target, **options):
    options = ModelOptions(str(target), slots=1, max_context=256, **options)
    return model_setup.resolve(options, model_setup.describe(options), NO_DRAFTS).image_encoder


@pytest.fixture
def with_libmtmd(monkeypatch):
    """Pretend that it is installed. An encoder that dspark has found is not loaded before the first image."""
    monkeypatch.setattr(llama_install, "mtmd_obstacle", lambda: None)
    monkeypatch.setattr(memory, "free_bytes", lambda steady: 16 << 30)


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        (["mmproj-F32", "mmproj-BF16", "mmproj-F16", "tiny-1b-Q8_0"], "mmproj-F16"),
        (["mmproj-model-f16"], "mmproj-model-f16"),
        (["mmproj-F16", "other-Q8_0"], None),
        (["mmproj-other-F16"], None),
        (["mmproj-other-Q8_0", "mmproj-Tiny-1B-f16", "other-Q8_0"], "mmproj-Tiny-1B-f16"),
        (["tiny-1b.mmproj-Q8_0", "other-Q8_0"], "tiny-1b.mmproj-Q8_0"),
    ],
)
def test_only_an_encoder_that_belongs_to_the_model_is_taken(tmp_path, others, expected):
    for name in others:
        write_mmproj(tmp_path / f"{name}.gguf") if "mmproj" in name else (tmp_path / f"{name}.gguf").touch()
    assert find(write_model(tmp_path / "tiny-1b-UD-Q4_K_XL.gguf")) == (expected and f"{expected}.gguf")


def test_all_packings_of_a_ternary_model_share_its_encoder(tmp_path):
    write_mmproj(tmp_path / "tiny-mmproj-Q8_0.gguf")
    (tmp_path / "tiny-Q2_0.gguf").touch()
    assert find(write_model(tmp_path / "tiny-PTQ1_0-mtp.gguf")) == "tiny-mmproj-Q8_0.gguf"


def test_metadata_decides_where_names_do_not(tmp_path):
    model = write_model(tmp_path / "Q4_K_M" / "tiny.gguf")
    (tmp_path / "other.gguf").touch()
    (tmp_path / "mmproj-tiny-Q8_0.gguf").write_bytes(b"GGUF, but unfinished")
    write_mmproj(tmp_path / "mmproj-tiny-F16.gguf", width=96)
    assert find(model) is None
    write_mmproj(tmp_path / "mmproj-F32.gguf", title="Tiny")
    assert find(model) == "mmproj-F32.gguf"


def test_an_encoder_that_is_named_after_another_model_is_not_taken_for_its_title(tmp_path):
    (tmp_path / "base-Q8_0.gguf").touch()
    tuned = write_model(tmp_path / "tuned-Q8_0.gguf")
    write_mmproj(tmp_path / "mmproj-base-F16.gguf", title="Tiny")
    assert find(tuned) is None
    for name in ("mmproj-F16.gguf", "mmproj-tuned-F32.gguf"):
        write_mmproj(tmp_path / name, title="Tiny")
    assert find(tuned) == "mmproj-tuned-F32.gguf"


@pytest.mark.parametrize(
    ("first", "second", "encoders", "expected"),
    [
        ("base-Q8_0", "tuned-Q8_0", ["mmproj-base-F16", "mmproj-tuned-F16"], "mmproj-tuned-F16"),
        ("base-Q8_0", "tuned-Q8_0", ["mmproj-F16", "mmproj-tuned-F16"], "mmproj-tuned-F16"),
        ("base-Q8_0", "tuned-Q8_0", ["mmproj-base-F16"], None),
        ("m-Q8_0", "tuned/m-Q8_0", ["mmproj-F16", "tuned/mmproj-F32"], "mmproj-F32"),
        ("m-Q8_0", "m-Q4_0-imat", ["mmproj-m-F16"], "mmproj-m-F16"),
        ("m-Q8_0", "m.fp16", ["mmproj-m-F16"], "mmproj-m-F16"),
    ],
)
def test_a_cached_encoder_does_not_change_which_one_a_model_gets(repository, first, second, encoders, expected):
    model, _, encoder = repository.files.values()
    repository.files = {f"{name}.gguf": model for name in (first, second)}
    repository.files |= {f"{name}.gguf": encoder for name in encoders}
    for tag in (first, second):
        pulling.pull(f"org/Tiny:{tag}", updates=False, checks=False, with_drafter=False, with_mmproj=True)
    assert find(f"org/Tiny:{second}") == (expected and f"{expected}.gguf")


def test_ollamas_projector_is_taken(home):  # noqa: F811
    blob = pulled(home / ".ollama" / "models", layers=("model", "projector"))
    write_mmproj(blob.with_name("sha256-projector"))
    assert find("tiny:1b") == "sha256-projector"


@pytest.fixture
def repository(hub, tmp_path):  # noqa: F811
    encoder = write_mmproj(tmp_path / "files" / "mmproj.gguf").read_bytes()
    model = write_model(tmp_path / "files" / "model.gguf").read_bytes()
    hub.files = {"Q8_0/tiny-Q8_0.gguf": model, "mmproj-F32.gguf": encoder + b"\0", "mmproj-F16.gguf": encoder}
    return hub


@pytest.mark.usefixtures("with_libmtmd")
def test_the_repositorys_encoder_is_downloaded_once(repository, capsys):
    assert start("org/Tiny:Q8_0").settings.mmproj.endswith("mmproj-F16.gguf")
    assert repository.downloads == ["mmproj-F16.gguf", "Q8_0/tiny-Q8_0.gguf"]
    assert "images: encoded by mmproj-F16.gguf on the CPU" in capsys.readouterr().out
    repository.asked.clear()
    assert isinstance(start("org/Tiny:Q8_0"), MtmdEncoder)
    assert not repository.asked


@pytest.mark.usefixtures("with_libmtmd")
def test_pull_adds_the_encoder_to_a_model_that_came_without_it(repository):
    assert "--no-mmproj" in start("org/Tiny:Q8_0", no_mmproj=True).reason
    assert "`dspark pull org/Tiny:Q8_0`" in start("org/Tiny:Q8_0").reason
    pulling.pull("org/Tiny:Q8_0", updates=False, checks=True, with_drafter=False, with_mmproj=True)
    assert isinstance(start("org/Tiny:Q8_0"), MtmdEncoder)


@pytest.mark.usefixtures("with_libmtmd")
def test_text_is_served_although_the_encoders_download_fails(repository):
    repository.answer = lambda request: (403, {}) if "mmproj" in request.name else None
    assert "download" in start("org/Tiny:Q8_0").reason


def test_without_llama_cpp_the_encoder_is_not_downloaded_and_the_refusal_names_the_commands(repository, monkeypatch):
    monkeypatch.delenv("DSPARK_LLAMA_CPP")
    monkeypatch.setattr(llama_install.library, "obstacle", lambda: "llama-cpp-python is not installed")
    assert "install llama`, and then `dspark pull org/Tiny:Q8_0`" in start("org/Tiny:Q8_0").reason
    assert repository.downloads == ["Q8_0/tiny-Q8_0.gguf"]


@pytest.mark.usefixtures("with_libmtmd")
def test_what_takes_no_images_says_so_by_name_and_refuses_a_named_encoder(tmp_path):
    encoder = write_mmproj(tmp_path / "mmproj.gguf")
    options = ModelOptions(str(write_model(tmp_path / "tiny.gguf")))
    target = model_setup.describe(options)
    refusing = [
        ("safetensors", model_setup.describe(ModelOptions(str(write_target(tmp_path / "hf")))), False),
        ("engine torch", model_setup.describe(replace(options, engine="torch")), False),
        ("several ranks", target, True),
    ]
    for words, described, has_paired_rank in refusing:
        assert words in encoder_choice.choose(described, ModelOptions(), print, has_paired_rank=has_paired_rank).reason
        with pytest.raises(UserError, match=words):
            encoder_choice.choose(described, ModelOptions(mmproj=encoder), print, has_paired_rank=has_paired_rank)
    for wrong, words in ((tmp_path / "absent.gguf", "no such file"), (tmp_path / "tiny.gguf", "no image encoder")):
        with pytest.raises(UserError, match=words):
            start(options.target, mmproj=wrong)
    with pytest.raises(UserError, match="leave one of them out"):
        start(options.target, mmproj=encoder, no_mmproj=True)


@pytest.mark.usefixtures("with_libmtmd")
def test_an_encoder_with_a_hole_encodes_no_image(tmp_path):
    model = write_model(tmp_path / "tiny.gguf")
    fill_with_zeros(encoder := write_mmproj(tmp_path / "mmproj.gguf"), "v.blk.0.ffn_up.weight")
    assert "mmproj.gguf is damaged, its v.blk.0.ffn_up.weight is all zeros" in start(model).reason
    with pytest.raises(UserError, match="is damaged"):
        start(model, mmproj=encoder)
    assert isinstance(start(model, allow_zero_weights=True), MtmdEncoder)


@pytest.mark.usefixtures("with_libmtmd")
def test_replicas_can_tell_two_encoders_apart(tmp_path):
    options = ModelOptions(str(write_model(tmp_path / "tiny.gguf")), slots=1, max_context=256)

    def digest(seed):
        write_mmproj(tmp_path / "mmproj.gguf", seed=seed)
        pair = model_setup.resolve(options, model_setup.describe(options), NO_DRAFTS).pair
        return pair.identify().as_facts()["encoder_digest"]

    assert digest(0) == digest(0) != digest(1)
