"""What a cluster file may say, and the command lines that come of it."""

import json
import os
from pathlib import Path

import pytest
import typer
import yaml
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.launcher import vllm_role
from dspark.app.launcher.preflight import Preflight, choose_address
from dspark.app.launcher.role_commands import ClusterLayout, HostSite, fixed_ports
from dspark.app.launcher.start_checks import ModelRequirements
from dspark.app.serving import cores, worker_setup
from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import EXAMPLES, read

pytestmark = pytest.mark.system

ONE = "groups: {g: {}}\n"


@pytest.fixture
def cluster(tmp_path):
    def of(text):
        (tmp_path / "c.yaml").write_text("target: embedded\n" + text)
        return read(tmp_path / "c.yaml")

    return of


def commands(cluster, **site):
    sites = {
        host: HostSite(f"fd00::{number}", "/state", "/cwd", "/home/u", f"if{number}", cores=8, gpus=2, **site)
        for number, host in enumerate(cluster.hosts, 1)
    }
    layout = ClusterLayout(cluster, sites, fixed_ports(cluster.replicas))
    return {role: layout.command(one, rank) for one in cluster.replicas for rank, role in enumerate(one.roles)}


def parsed(command):
    name, *words = command.argv[4:]
    return typer.main.get_command(app).commands[name].make_context(name, words).params


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "nothing to start"),
        ("router: true", "router: .*not one value: write `router: {port: 8000}`, or indent"),
        ("router: 8000", "write `router: {port: 8000}`, or indent"),
        ("router:\n  port:8000", "write `router: {port: 8000}`, with a space after the colon"),
        ("groups: [main]", "groups: .*not a list: write `groups: {NAME: {replicas: 2}}`"),
        ("groups: {main: 2}", "write `main: {replicas: 2}`"),
        ("groups: {main: {env: [A=1]}}", "write `env: {NAME: VALUE}`"),
        ("groups: {g: {lenders: 1, ranks: 2, secret_file: s}}", "lenders: they serve a group of one rank"),
        ("groups: {g: {lenders: 1, engine: packed, secret_file: s}}", "g.engine: .*only llama.cpp spreads"),
        ("groups: {g: {lenders: 1, secret_file: s}, g-lender: {}}", "g-lender: a group's lenders have this name"),
        ("backend: kubernetes\nkubernetes: {image: i}\ngroups: {g: {lenders: 1}}", "no pods for lenders"),
        ("groups: {g: {rpc: nowhere}}", "groups.g.rpc: .*give HOST:PORT"),
        ("grops: {}", "line 2: grops: .*did you mean groups"),
        (ONE + ONE, "line 3: groups: line 2 has it too"),
        ("groups:\n  g:\n    slots: many", "line 4: groups.g.slots"),
        ("groups: {g: {tp: 2}}", "use `ranks`"),
        ("groups: {g: {ranks: 0}}", "1 to 64"),
        ("groups: {g: {port: 70000}}", "0 to 65535"),
        ("groups: {g: {workers: [p]}}", "no pool is named p"),
        ("groups: {g: {}, h: {}}", "g has 8000 on this machine too"),
        ("groups: {../g: {}}", "cannot be a name"),
        ("groups: {p-0: {}}\nworkers: {p: {}}", "p-0 is taken"),
        ("groups: {g: {speculative_config: {depth: 3}}}", "speculative_config: depth"),
        ("groups: {g: {speculative_config: {method: eagle}}}", "'eagle' is unknown"),
        ("groups: {g: {engine: vllm, speculative_config: {method: eagle}}}", "'eagle' is unknown"),
        ("groups: {g: {speculative_config: {method: draft_model, model: m}}}", "runs in a worker"),
        ("groups: {g: {speculative_config: {method: dflash, model: m}}}", "dflash runs in a worker"),
        ("groups: {g: {speculative_config: {method: eagle3, model: m}}}", "eagle3 runs in a worker"),
        ("groups: {g: {speculative_config: {method: draft_model}}}\nworkers: {p: {}}", "give its pool a `drafter`"),
        ("groups: {g: {workers: [p], speculative_config: {method: ngram}}}\nworkers: {p: {}}", "needs no worker"),
        ("groups: {g: {engine: vllm, args: [--api-key=hush]}}", "secrets as files"),
        ("groups: {g: {engine: vllm, ranks: [a, a, b]}}", "same number"),
        ("groups: {g: {engine: vllm, speculative_config: {speculator_options: {draftr: x}}}}", "mean drafter"),
        (ONE + "env: {HF_TOKEN: hush}", "name a file"),
        (ONE + "secrets: {api_key: hush}", "did you mean api_key_file"),
        (ONE + "secrets: {api_key_file: }", "no value"),
        (ONE + "workers: {p: {secret_file: s}}", "to both"),
        (ONE + "workers: {p: {replicas: 65}}", "at most 64"),
        (ONE + "backend: ssh", "host of each rank"),
        (ONE + "backend: SSH", "host of each rank"),
        (ONE + "backend: kubernetes", "image"),
        (ONE + "deadlines: {load_s: 5m}", "whole number"),
        ("hosts: {a: {}}\ngroups: {g: {ranks: [b]}}", "no host is named b"),
        ("backend: ssh\nhosts: {a: {address: 127.0.1.1}, b: {}}\ngroups: {g: {ranks: [a, b]}}", "cannot reach"),
        (ONE + "model: other", "line 3: model: line 1 has it too"),
        (ONE + "api_key: hush", "line 3: api_key: .*api_key_file"),
        ("groups: {g: {api-key: hush}}", "groups.g.api-key: .*api_key_file"),
        (ONE + "mem_fraction_static: 0.9", "line 3: mem_fraction_static: .*--kv-cache-tokens sizes"),
        (ONE + "gpu_memory_utilization: 90", "line 3: gpu_memory_utilization: .*above 0 and up to 1"),
        ("groups: {g: {ot: exps=CPU}}", "--n-cpu-moe"),
        ("groups: {g: {engine: vllm, enforce_eager: true}}", "go into `args`"),
        (ONE + "zzz: 1", "use version, .* target, .* max_context, .* drafter"),
        ("workers: {p: {zzz: 1}}", "use ranks_per_worker, .* drafter, .* max_context"),
        ("groups: {g: {speculative_config: {model: a}, md: b}}", "md: speculative_config has model a"),
        ("groups: {g: {num_speculative_tokens: 99}}", "g.num_speculative_tokens: .*no drafter is that deep"),
        (ONE + "max_context: 99\nkv_cache_tokens: 98", "line 4: kv_cache_tokens: .*give 99"),
        (ONE + "dtype: bfloat16\nquantization: int8", "line 4: quantization: .*packed"),
        (ONE + "device: cuda\nquantization: int8", "line 4: quantization: .*packed"),
        ("groups: {g: {ranks: 2, distributed_backend: nccl}}", "g.distributed_backend: .*cuda"),
        ("groups: {g: {pipeline_parallel_size: 3, ranks: 2}}", "g.ranks: each of the 3 pipeline stages is a rank"),
        ("groups: {g: {pp: 2, ranks: 2, rank_exchange: compact}}", "does not work with --rank-exchange"),
        ("groups: {g: {pp: 2, ranks: 2, distributed_backend: gloo}}", "does not work with --distributed-backend gloo"),
        ("groups: {g: {pp: 2, ranks: 2, engine: torch}}", "the engine torch has no pipeline stages"),
        (ONE + "override_generation_config: {heat: 1}", "line 3: override_generation_config: .*heat"),
        (ONE + "default_chat_template_kwargs: {tools: 1}", "line 3: default_chat_template_kwargs: .*sets tools"),
        (ONE + "secrets: {tls_key: k}", "line 3: secrets.tls_key: give all of"),
        ("workers: {p: {transport: tls+tcp}}", "line 2: workers.p.transport: .*tls_ca"),
    ],
)
def test_mistakes_are_named_and_secrets_are_not_repeated(cluster, text, said):
    with pytest.raises(UserError, match=said) as error:
        cluster(text)
    assert "hush" not in str(error.value)


def test_files_as_windows_saves_them(tmp_path):
    example = EXAMPLES / "two-sparks.yaml"
    (tmp_path / "c.yaml").write_text(example.read_text(), "utf-8-sig", newline="\r\n")
    assert commands(read(tmp_path / "c.yaml")) == commands(read(example))


def test_options_reach_the_roles_that_have_them(cluster):
    made = commands(
        cluster(
            "slots: 3\ncopy: false\nfixed-depth: true\ndevice: cuda\nx-big: &big {slots: 5}\n"
            "groups: {g: {<<: *big, ranks: 2}}\nworkers: {p: {replicas: 2, port: 7000, drafter: ~/d}}"
        )
    )
    rank, worker = parsed(made["g.rank1"]), parsed(made["p-1"])
    assert [rank[key] for key in ("slots", "adaptive_depth", "node_rank", "threads")] == [5, False, 1, 4]
    assert (rank["device"], rank["master_addr"]) == ("cuda:1", "fd00::1")
    assert [str(worker[key]) for key in ("slots", "copy", "drafter")] == ["3", "False", "/home/u/d"]
    assert worker["listen"] == "tcp://[fd00::1]:7001"


def test_the_ranks_of_a_group_can_be_pipeline_stages(cluster):
    staged = cluster("groups: {g: {ranks: 2, pipeline_parallel_size: 2.0}}\nworkers: {p: {}}")
    rank = parsed(commands(staged)["g.rank1"])
    assert [rank[key] for key in ("pipeline_parallel_size", "tensor_parallel_size", "nnodes")] == [2, None, 2]
    options = ModelRequirements.of(staged.services["g"]).engine_options()
    assert (options.pipeline_stages, options.ranks) == (2, 1)


def test_the_words_of_other_engines_describe_the_same_cluster(tmp_path):
    def made(text):
        (tmp_path / "c.yaml").write_text(text)
        return commands(read(tmp_path / "c.yaml"))

    ours = "target: m\nmax_context: 4096\ndtype: bf16\nworkers: {p: {drafter: d}}\n"
    theirs = "model: m\nmax-model-len: 4K\ndtype: bfloat16\nworkers: {p: {model_draft: d}}\n"
    assert made(theirs + "groups: {g: {max_num_seqs: 3, draft_max: 2}}") == made(
        ours + "groups: {g: {slots: 3, speculative_config: {num_speculative_tokens: 2}}}"
    )


def test_a_drafter_at_the_top_is_that_of_the_pools(cluster):
    described = cluster("drafter: d\ngroups: {g: {speculative_config: {method: suffix}}}\nworkers: {p: {}}")
    assert [service.option("--drafter") for service in described.services.values()] == [None, "d"]


def speculative(command):
    return json.loads(command.argv[command.argv.index("--speculative-config") + 1])


@pytest.mark.parametrize(
    ("config", "pools", "wanted"),
    [
        ({}, "{p: {}}", {}),
        ({}, "{p: {drafter: small}}", {"model": "small"}),
        ({"method": "draft_model"}, "{p: {drafter: small}}", {"method": "draft_model", "model": "small"}),
        ({"method": "dspark"}, "{p: {}}", {"method": "dspark"}),
        ({"method": "dspark"}, "{}", {"method": "dspark", "num_speculative_tokens": 0}),
        ({}, "{}", {"method": "dspark", "num_speculative_tokens": 0}),
    ],
)
def test_the_method_is_the_files_or_the_drafters(cluster, config, pools, wanted):
    made = commands(cluster(f"groups: {{g: {{speculative_config: {config}}}}}\nworkers: {pools}"))
    assert speculative(made["g"]) == wanted


MTP = [{"method": "mtp"}, {"method": "qwen3_5_mtp"}, {"method": "qwen3_next_mtp"}, {"model": "mtp"}, {"model": "mtp:m"}]


@pytest.mark.parametrize("engine", ["dspark", "vllm"])
@pytest.mark.parametrize("config", MTP)
def test_an_mtp_head_needs_a_pool_unless_it_is_off(cluster, engine, config):
    with pytest.raises(UserError, match="mtp runs in a worker") as error:
        cluster(f"groups: {{g: {{engine: {engine}, speculative_config: {config}}}}}")
    assert ("`args`" in str(error.value)) == (engine == "vllm")
    cluster(f"groups: {{g: {{engine: {engine}, speculative_config: {config | {'num_speculative_tokens': 0}}}}}}")


@pytest.mark.parametrize("config", MTP[:3])
@pytest.mark.parametrize(("pool", "drafter"), [({}, "mtp"), ({"drafter": "mtp:m"}, "mtp:m")])
def test_the_plugin_is_told_of_the_method_mtp(cluster, config, pool, drafter):
    described = cluster(f"groups: {{g: {{engine: vllm, speculative_config: {config}}}}}\nworkers: {{p: {pool}}}")
    made = speculative(commands(described)["g"])
    assert (made["method"], made["speculator_options"]["drafter"]) == ("dspark_remote", drafter)
    assert ModelRequirements.of(described.services["g"]).method == "mtp"


def test_vllm_gets_its_own_mtp_through_args(cluster):
    args = ["--speculative-config", '{"method": "mtp"}']
    assert speculative(commands(cluster(f"groups: {{g: {{engine: vllm, args: {args}}}}}"))["g"]) == {"method": "mtp"}


@pytest.mark.parametrize("engine", ["dspark", "vllm"])
@pytest.mark.parametrize("config", [{"method": "suffix"}, {"model": "ngram", "prompt_lookup_max": 4}])
def test_a_group_that_copies_leaves_the_pools_to_the_others(cluster, engine, config):
    groups = {"g": {"engine": engine, "speculative_config": config}, "h": {"port": 0}}
    described = cluster(f"groups: {groups}\nworkers: {{p: {{drafter: small}}}}")
    made = commands(described)
    assert (speculative(made["g"]), speculative(made["h"])) == (config, {"model": "small"})
    assert "--workers-file" not in made["g"].argv
    assert described.drafters(described.services["g"]) == described.workers_of(described.services["g"]) == []


def test_a_vllm_group(tmp_path, monkeypatch):
    made = commands(read(EXAMPLES / "two-sparks.yaml"))
    env = made["main.rank1"].env
    assert (env["GLOO_SOCKET_IFNAME"], env["NCCL_SOCKET_IFNAME"]) == ("if2", "enp1s0f0np0")
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text(f"sha256:{'0' * 64}\nthe-only-key-in-clear\n")
    started = []
    monkeypatch.setattr(os, "execv", lambda program, words: started.append(words))
    monkeypatch.setattr(os, "environ", {})
    for role in ("main.rank0", "main.rank1"):
        vllm_role.main([str(tmp_path / "keys") if "api-keys" in word else word for word in made[role].argv[4:]])
    assert ["--headless" in words for words in started] == [False, True]
    assert ["--middleware" in words for words in started] == [True, False]
    options = json.loads(started[0][started[0].index("--speculative-config") + 1])["speculator_options"]
    assert options == {
        "workers_file": "/state/main.workers",
        "secret_file": "/home/u/dspark/link.secret",
        "private_network": True,
        "worker_context": 2048,
        "worker_slots": 16,
    }
    text = (EXAMPLES / "two-sparks.yaml").read_text()
    (tmp_path / "named.yaml").write_text(text.replace("# ranks_per_worker: 2", "drafter: ~/d\n    draft_block_size: 7"))
    named = commands(read(tmp_path / "named.yaml"))
    assert speculative(named["main.rank0"])["speculator_options"] == options | {"drafter": "/home/u/d"}
    assert parsed(named["pool-0"])["draft_block_size"] == 7


def test_the_examples_keys_for_a_requantised_copy_of_v41(tmp_path):
    text, official = (EXAMPLES / "two-sparks.yaml").read_text(), "deepseek-ai/DeepSeek-V4.1-Flash-1017"
    keys = yaml.safe_load(text[text.index("\n# target:") :].replace("\n# ", "\n"))
    (tmp_path / "v41.yaml").write_text(json.dumps(yaml.safe_load(text) | keys))
    found = read(tmp_path / "v41.yaml")
    made = commands(found)
    assert "/home/u/models/v41-copy" in made["main.rank0"].argv
    assert speculative(made["main.rank0"])["speculator_options"]["target"] == official
    assert official in made["pool-0"].argv
    # Else preflight would find two targets, and a drafter that it cannot read.
    asked = [
        Preflight(found, {})._build_questions(service, service.placements[0][0]) for service in found.services.values()
    ]
    assert [one["target"] for one in asked] == [official] * 2


def test_an_address_is_never_loopback_and_never_a_guess(cluster):
    text = "backend: ssh\ngroups: {g: {ranks: [a, b]}}\n"
    interfaces = {"127.0.0.1": "lo", "172.17.0.1": "docker0", "10.0.0.5": "eth0"}
    assert choose_address(cluster(text), "a", interfaces, ["127.0.0.1", "10.0.0.5"]) == "10.0.0.5"
    assert choose_address(cluster(text + "network: 10.0.0.0/8"), "a", interfaces, ["172.17.0.1"]) == "10.0.0.5"
    with pytest.raises(UserError, match=r"docker0.*choose with"):
        choose_address(cluster(text), "a", interfaces, ["127.0.1.1"])


def test_a_plugin_gets_its_share_of_the_workers_slots():
    made = commands(read(EXAMPLES / "two-sparks.yaml"))
    assert speculative(made["main.rank0"])["speculator_options"]["worker_slots"] == 16


def test_engine_names_vllm_or_what_computes_in_dspark(cluster):
    groups = "{g: {engine: packed}, h: {engine: dspark, port: 0}, v: {engine: vllm, port: 0}}"
    made = commands(cluster(f"engine: torch\ngroups: {groups}\nworkers: {{p: {{}}}}"))
    assert [parsed(made[role])["engine"] for role in ("g", "h", "p-0")] == ["packed", "torch", "torch"]
    assert "torch" not in made["v"].argv


def test_a_plugin_counts_on_the_slots_that_a_worker_has_by_default(cluster, monkeypatch):
    made = commands(cluster("groups: {g: {engine: vllm}}\nworkers: {p: {}}"))
    served = []
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    monkeypatch.setattr(worker_setup, "serve_drafts", served.append)
    result = CliRunner().invoke(app, made["p-0"].argv[4:])
    assert result.exit_code == 0, result.output
    assert speculative(made["g"])["speculator_options"]["worker_slots"] == served[0].slots


def test_options_of_llama_cpp_reach_their_roles_and_the_checks(cluster):
    text = "ngld: 3\ngroups: {g: {ngl: all, ts: '3,1', cpu_moe: true, ctk: q8_0}}\nworkers: {p: {ctv: q4_0}}"
    found = cluster(text)
    group, worker = (parsed(command) for _, command in sorted(commands(found).items()))
    assert [group[name] for name in ("n_gpu_layers", "tensor_split", "cpu_moe")] == [-2, "3,1", True]
    assert (worker["n_gpu_layers_draft"], worker["cache_type_v"]) == (3, "q4_0")
    group, worker = (ModelRequirements.of(found.services[name]).engine_options() for name in "gp")
    assert (group.n_gpu_layers, group.n_cpu_moe > 0, group.cache_type_k, worker.n_gpu_layers) == (-2, True, "q8_0", 3)
    with pytest.raises(UserError, match=r"line 2: groups\.g\.ranks: .*--n-gpu-layers 9 needs, runs on one rank"):
        cluster("groups: {g: {ngl: 9, ranks: 2}}")


def test_every_replica_remembers_answers_in_a_folder_of_its_own(cluster):
    text = "answers_folder: ~/answers\nworkers: {w: {remember_answers: true}}\ngroups: {g: {replicas: 2}}\n"
    options = [parsed(command) for command in commands(cluster(text)).values()]
    folders = {str(one["answers_folder"]) for one in options}
    assert len(folders) == 3
    assert {os.path.dirname(folder) for folder in folders} == {"/home/u/answers"}
    assert sum(one["remember_answers"] for one in options) == 1


def test_lenders_dial_their_group_with_its_secret(cluster):
    text = "threads: 3\nlend_cache_gib: 9\nsecrets: {secret_file: ~/s}\n"
    found = commands(cluster(text + "groups: {g: {ranks: [a], lenders: [b, c], master_port: 4000, slots: 2}}"))
    group, *lenders = map(parsed, found.values())
    assert list(found) == ["g", "g-lender-0", "g-lender-1"]
    assert (group["lenders"], group["join_listen"]) == (2, "[fd00::1]:4000")
    for number, one in enumerate(lenders):
        given = [one[name] for name in ("lend", "lender_number", "threads", "lend_cache_gib", "secret_file")]
        assert (list(one["words"]), given) == (["[fd00::1]:4000"], [True, number, 3, 9, Path("/home/u/s")])


def test_a_group_takes_batch_sizes_as_numbers(cluster):
    options = ModelRequirements.of(cluster("groups: {g: {ub: 1024, moe_cache_mib: 64}}").services["g"]).engine_options()
    assert (options.ubatch_size, options.moe_cache_mib) == (1024, 64)


def test_a_pipe_is_refused_since_no_role_could_read_it(user):
    with pytest.raises(UserError, match="cannot be a pipe"):
        read(user.write(chat_template_file="/dev/stdin"))


def test_spec_method_becomes_part_of_the_speculative_config(user):
    assert read(user.write(spec_method="ngram")).services["main"].speculative == {"method": "ngram"}
