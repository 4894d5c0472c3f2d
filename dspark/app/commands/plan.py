"""Implements `dspark plan`, which estimates the throughput of servers whose drafts come from other machines.

`dspark.startup.capacity` has the queueing model.
"""

import json
import math
from dataclasses import fields
from typing import Annotated

import typer
from typer import Option

from dspark.startup.settings.common import Json

_REPORT_TEMPLATE = """\
with drafts     {tok_s:,.0f} tokens/s, {session_tok_s:,.1f} a request, {tokens_per_step:.2f} a step
target alone    {target_only_tok_s:,.0f} tokens/s: remote drafting {verdict}, {speedup:.2f}x
round           {round_ms:.1f} ms: verify {verify_ms:.1f}, draft {draft_ms:.1f}, queue {queue_ms:.1f}, \
link {link_ms:.1f}
traffic         {bytes_s_up:,.0f} bytes/s to the pool, {bytes_s_down:,.0f} back
workers         {worker_load:.0%} busy, {sessions_without_slot} requests without a slot
workers needed  {workers_needed}, for 95% of what any number gives
best depth      {best_depth}: {best_tok_s:,.0f} tokens/s
drafting loses  {rtt}; {acceptance}"""


def register(app: typer.Typer) -> None:
    app.command()(plan)


def plan(
    context: typer.Context,
    target: Annotated[
        str | None,
        Option(help="Take --tap-bytes and --depth from this model's default drafter, unless they are given."),
    ] = None,
    step_ms: Annotated[
        float, Option(min=0.001, help="The time of one step of the target alone, for one request.")
    ] = 25.0,
    row_ms: Annotated[float, Option(min=0, help="What each further request or draft token adds to that step.")] = 0.05,
    draft_ms: Annotated[float, Option(min=0.001, help="A worker's round for one request and one draft token.")] = 4.0,
    draft_request_ms: Annotated[float, Option(min=0, help="What each further request adds to that round.")] = 0.5,
    draft_depth_ms: Annotated[
        float, Option(min=0, help="What each further draft token adds to that round: a draft model's pass, or 0.")
    ] = 0.0,
    acceptance: Annotated[
        float, Option(min=0, max=1, help="The probability that a draft token is accepted if those before it were.")
    ] = 0.6,
    depth: Annotated[int, Option(min=1, max=64, help="The draft tokens of a round.")] = 5,
    rtt_ms: Annotated[float, Option(min=0, help="The round trip of the link.")] = 0.3,
    gbit_s: Annotated[float, Option(min=0.0001, help="The bandwidth of a host.")] = 10.0,
    tap_bytes: Annotated[
        int, Option(min=0, help="The bytes of a token's taps: 2 x hidden size x tapped layers, or 0 for a draft model.")
    ] = 40960,
    support: Annotated[
        int, Option(min=1, help="The entries that are sent of each draft distribution; 1 for greedy requests.")
    ] = 32,
    sessions: Annotated[
        int, Option(min=1, max=100_000, help="How many requests decode at once, on all verifiers together.")
    ] = 8,
    groups: Annotated[int, Option(min=1, help="How many verifiers share the pool of workers.")] = 1,
    workers: Annotated[int, Option(min=1, help="How many workers the pool has.")] = 1,
    worker_slots: Annotated[int, Option(min=1, help="A worker's --slots.")] = 16,
    as_json: Json = False,
) -> None:
    """Estimate tokens/s, traffic and the workers needed, and when remote drafting loses.

    The default times are an example. `dspark bench plan` measures those of your model and machine.
    """
    from dspark.startup import capacity

    inputs = {field.name: context.params[field.name] for field in fields(capacity.CapacityInputs)}
    if target is not None:
        inputs["tap_bytes"], inputs["depth"] = _read_drafter_defaults(context, target)
    for name, value in inputs.items():
        if not math.isfinite(value):
            raise typer.BadParameter("give a finite number", param_hint=f"--{name.replace('_', '-')}")
    capacity_inputs = capacity.CapacityInputs(**inputs | {"groups": min(groups, sessions)})
    result = capacity.plan(capacity_inputs)
    typer.echo(json.dumps(result, indent=1) if as_json else _report(result))


def _read_drafter_defaults(context: typer.Context, target: str) -> tuple[int, int]:
    """Return --tap-bytes and --depth for a target. A drafter inside the target is not downloaded."""
    from dspark.startup.drafter_choice import default_drafter
    from dspark.startup.speculative import SpeculativeConfig, resolve
    from dspark.targets.outline import open_outline

    speculative_config = SpeculativeConfig(model=default_drafter(target, "--tap-bytes in place of --target"))
    drafter = resolve(speculative_config, target, open_outline(target).config)
    assert drafter is not None
    values = {"tap_bytes": 2 * drafter.config.tap_width, "depth": drafter.depth}
    for name in values:
        if (source := context.get_parameter_source(name)) is not None and source.name != "DEFAULT":
            values[name] = context.params[name]
    typer.echo(
        f"the drafter of {target}: {values['tap_bytes']:,} bytes of taps a token, depth {values['depth']}", err=True
    )
    return values["tap_bytes"], values["depth"]


def _report(result: dict[str, float | None]) -> str:
    max_rtt_ms = result["break_even_rtt_ms"]
    min_acceptance = result["break_even_acceptance"]
    phrases = {
        "verdict": "wins" if (result["speedup"] or 0) > 1 else "LOSES",
        "rtt": "on any link" if max_rtt_ms is None else f"above a round trip of {max_rtt_ms:.1f} ms",
        "acceptance": "at any acceptance" if min_acceptance is None else f"below an acceptance of {min_acceptance:.2f}",
    }
    return _REPORT_TEMPLATE.format(**result, **phrases)
