"""Offloads layers of a model that does not fit this machine to lenders: paired machines that run an RPC server.

The pairing protocol calls this server the *host*, and a lender a *guest* that offers the service `MEMORY`.

The result is written as llama.cpp's options, `--rpc`, `--n-gpu-layers` and `--tensor-split`, so the rest of start-up
treats a lender as another GPU. `dspark.startup.spread` has the arithmetic.

The LM head stays on the server, so that a token's hidden state crosses the network instead of its much larger logits.
A lender's GPU gets the head only if sending the logits over the link is faster than computing them on the server's CPU.
The link's speed is measured at start-up.

The hidden states that a drafter reads need no extra round trip. Saving a cached prefix or a recurrent state takes about
two round trips for each remote layer.
"""

import socket
import time
from collections.abc import Callable, Iterator, Sequence
from copy import replace
from functools import partial
from typing import TYPE_CHECKING

from dspark.app.console import say
from dspark.app.pairing.network.host import GuestState, PairingHost
from dspark.app.pairing.network.ports import FIRST_CONNECT_TIMEOUT_S
from dspark.app.serving import model_setup
from dspark.app.serving.placement import RankPlacement
from dspark.errors import UserError
from dspark.models.engines.device import RAM, RPC, EngineDevice
from dspark.models.engines.engine import AUTO, AUTO_LAYERS, LLAMA
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.llama_cpp import llama_install
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.startup import memory, spread
from dspark.startup.memory_use import GIB
from dspark.startup.settings import JoiningOptions, ModelOptions
from dspark_proto.join.messages import MEMORY

if TYPE_CHECKING:
    from dspark.startup.described_target import DescribedTarget

POLL_INTERVAL_S = 0.2
RETRY_INTERVAL_S = 30.0
"""The time after which the same lenders are tried again, since their owners may have freed memory."""
_LEND_HINT = "run `dspark join --lend` there"


def describe(
    options: ModelOptions,
    place: RankPlacement,
    host: PairingHost,
    joining: JoiningOptions,
    target: DescribedTarget | None = None,
    report_wait: Callable[[str], None] = lambda reason: None,
) -> tuple[ModelOptions, DescribedTarget]:
    """Describe the target, and wait for lenders if it needs them or --lenders asks for them. Raises UserError.

    The returned options say which layers the lenders hold. A caller that has described the `target` may pass it.
    To *describe* a target is to read its configuration and choose its backend, without loading its weights.
    `report_wait` gets the reason for which the server cannot answer yet.
    """
    if joining.lenders:
        obstacle = "leave out --rpc" if options.rpc else _find_obstacle(options)
        if obstacle:
            raise UserError(f"--lenders {joining.lenders}: {obstacle}")
        options = replace(options, engine=LLAMA)
    target = target or model_setup.describe(options, place)
    if not (joining.lenders or _may_offload(options, target, host, joining)):
        return options, target

    footprint = target.engine.footprint()
    needed_bytes = spread.needed_bytes(footprint, options)
    local_bytes = spread.local_capacity_bytes(footprint, memory.free_memory("cpu", total=True))
    if needed_bytes <= local_bytes and not joining.lenders:
        return options, target
    obstacle = _find_obstacle(options)
    if obstacle:
        say(f"warning: the model does not fit, and no other machine can lend its memory, because {obstacle}")
        return options, target

    shortage = f"the model needs {needed_bytes / GIB:.1f} GiB, and this machine can give it {local_bytes / GIB:.1f}"
    report_wait(f"{shortage}, so it waits for machines that run `dspark join --lend`")
    for lenders in _wait_for_lenders(host, joining, shortage):
        working_lenders = _connect_lenders(lenders, host)
        if len(working_lenders) < max(joining.lenders, 1):
            continue
        options_and_target = _try_lenders(working_lenders, options, place, host, shortage)
        if options_and_target:
            return options_and_target
    raise UserError(f"{shortage}, and no lender has come: start again with --invite, or take a smaller model")


def _may_offload(options: ModelOptions, target: DescribedTarget, host: PairingHost, joining: JoiningOptions) -> bool:
    """Return whether to use lenders without --lenders: llama.cpp can run the model, and no option places its layers."""
    if options.rpc or options.tensor_split or options.n_gpu_layers not in (None, 0, AUTO_LAYERS):
        return False
    if options.engine not in (AUTO, LLAMA) or options.quantization != "none" or target.engine.options.process_count > 1:
        return False
    lender_may_come = joining.invite or any(MEMORY in guest.last_services for guest in host.guests)
    return lender_may_come and target.outline.gguf is not None and not target.engine.footprint().on_gpu


def _find_obstacle(options: ModelOptions) -> str | None:
    """Return why this server cannot use lenders, or None if it can."""
    if options.engine not in (AUTO, LLAMA):
        return f"only the engine {LLAMA} spreads a model: leave out --engine {options.engine}"
    return llama_install.rpc_obstacle()


def _wait_for_lenders(host: PairingHost, joining: JoiningOptions, shortage: str) -> Iterator[list[GuestState]]:
    """Yield the connected lenders whenever they are worth trying. Stop when no machine is paired or invited."""
    lender_count_text = f"{joining.lenders} lenders" if joining.lenders > 1 else "a lender"
    code_argument = f" {host.code}" if host.code else ""
    say(f"{shortage}: waiting for {lender_count_text}. On the other machine, run:  dspark join{code_argument} --lend")
    previous_lender_keys: list[bytes] = []
    reported_names: set[str] = set()
    arrival_deadline_s = 0.0
    retry_at_s = 0.0
    while True:
        guests = host.guests
        if host.code:  # a machine that has just used the code appears among the guests a little later
            arrival_deadline_s = time.monotonic() + FIRST_CONNECT_TIMEOUT_S
        elif not guests and time.monotonic() >= arrival_deadline_s:
            return
        lenders = [guest for guest in guests if MEMORY in guest.services]
        connected_guests = [guest for guest in guests if guest.address]
        non_lenders = [guest for guest in connected_guests if MEMORY not in guest.services + guest.denied_services]
        for name in {guest.name for guest in non_lenders} - reported_names:
            say(_explain_missing_offer(name))
            reported_names.add(name)
        lender_keys = [lender.key for lender in lenders]
        if len(lenders) >= max(joining.lenders, 1) and (
            lender_keys != previous_lender_keys or time.monotonic() > retry_at_s
        ):
            yield lenders
            retry_at_s = time.monotonic() + RETRY_INTERVAL_S
        previous_lender_keys = lender_keys
        time.sleep(POLL_INTERVAL_S)


def _connect_lenders(lenders: list[GuestState], host: PairingHost) -> list[GuestState]:
    """Return the lenders with a working RPC server, and print the errors of the others."""
    servers.close_all()
    working_lenders = []
    for lender in lenders:
        servers.lenders[lender.name] = partial(_open_rpc_stream, host, lender.name)
        try:
            servers.get_proxy(lender.name)
        except servers.ServerUnreachableError as error:
            say(str(error))
        else:
            working_lenders.append(lender)
    return working_lenders


def _open_rpc_stream(host: PairingHost, name: str) -> socket.socket:
    """Open a stream to a lender's RPC server. Raises ServerUnreachableError, with the cause, if it cannot lend now."""
    guest = next((guest for guest in host.guests if guest.name == name), None)
    if guest is None:
        raise servers.ServerUnreachableError(
            f"the pairing with the lender {name} is revoked: run `dspark pairings --invite` to pair it again, "
            "or restart this server without it"
        )
    if MEMORY not in guest.allowed:
        raise servers.ServerUnreachableError(
            f"{name} may no longer lend: run `dspark pairings --allow-lend {name}`, or restart this server without it"
        )
    if guest.address is None:
        because = f", because {guest.disconnect_reason}" if guest.disconnect_reason else ""
        raise servers.ServerUnreachableError(f"the lender {name} is away{because}: {_LEND_HINT}")
    if MEMORY not in guest.services:
        raise servers.ServerUnreachableError(_explain_missing_offer(name))
    return host.open(guest.key, MEMORY)


def _explain_missing_offer(name: str) -> str:
    return f"{name} has joined, but lends nothing: {_LEND_HINT}"


def _try_lenders(
    lenders: list[GuestState], options: ModelOptions, place: RankPlacement, host: PairingHost, shortage: str
) -> tuple[ModelOptions, DescribedTarget] | None:
    """Place the layers on these connected lenders. If they do not suffice, say why and return None."""
    # GPUs are sorted last, because llama.cpp gives the output head to the last device.
    names = sorted((lender.name for lender in lenders), key=_lends_gpu)
    all_lenders_options = replace(options, rpc=",".join(names), n_gpu_layers=options.n_gpu_layers or AUTO_LAYERS)
    target = model_setup.describe(all_lenders_options, place)
    if all_lenders_options.n_gpu_layers != AUTO_LAYERS or options.tensor_split:  # the user has placed the layers
        _reserve_lent_gpus(lenders, host)
        return all_lenders_options, target

    divided_options = _divide_layers(target.engine.footprint(), names, options, shortage)
    used_names = servers.parse_names(divided_options.rpc) if divided_options and divided_options.rpc else []
    servers.close_all(keep=used_names)
    if divided_options is None:
        return None
    if used_names:
        used_lenders = [lender for lender in lenders if lender.name in used_names]
        _reserve_lent_gpus(used_lenders, host)
        footprint = model_setup.describe(divided_options, place).engine.footprint()
        _set_aside_drafter_ram(used_lenders, footprint, options, host)
    return divided_options, model_setup.describe(divided_options, place)


def _divide_layers(footprint: Footprint, names: list[str], options: ModelOptions, shortage: str) -> ModelOptions | None:
    """Return options that divide the layers between this machine and the named lenders, or None if they do not fit."""
    offload = footprint.offload
    assert offload is not None
    devices = offload.gpus
    if options.n_gpu_layers == 0:  # the user keeps the model off this machine's GPUs
        devices = [device if device.backend == RPC else device._replace(free=0) for device in devices]
    footprint = replace(footprint, offload=replace(offload, gpus=devices))
    layer_counts = spread.divide(footprint, memory.free_memory("cpu"), options)
    if layer_counts is None:
        say(f"{shortage}; {_explain_too_little_memory(devices)}")
        return None

    placement = list(zip(devices, layer_counts, strict=True))
    used_names = [name for name in names if any(count for device, count in placement if device.description == name)]
    if not used_names:
        say("the model fits this machine after all, so no lender is used")
        return options
    total_layers = offload.total_layers
    share_texts = [
        f"{device.name} ({device.free / GIB:.1f} GiB free) takes {count}" for device, count in placement if count
    ]
    say(
        f"{shortage}, so its {total_layers} layers are spread: {', '.join(share_texts)}, "
        f"and {total_layers - sum(layer_counts)} stay in this machine's memory"
    )
    tensor_split = [
        str(count) for device, count in placement if device.backend != RPC or device.description in used_names
    ]
    return replace(
        options, rpc=",".join(used_names), n_gpu_layers=sum(layer_counts), tensor_split=",".join(tensor_split)
    )


def _explain_too_little_memory(devices: Sequence[EngineDevice]) -> str:
    lent_devices = [device for device in devices if device.backend == RPC]
    free_memory_text = " and ".join(f"{device.free / GIB:.1f} GiB on {device.name}" for device in lent_devices)
    explanation = f"with {free_memory_text}, it does not fit: free memory there, or add a lender"
    if any(device.kind != RAM for device in lent_devices):
        explanation += ". With `dspark join --lend --device cpu`, a machine lends its RAM instead of its GPU"
    return explanation


def _lends_gpu(name: str) -> bool:
    return servers.get_proxy(name).devices[0].kind != RAM


def _reserve_lent_gpus(lenders: list[GuestState], host: PairingHost) -> None:
    """Keep drafters off the lent GPUs. The target fills them, so a drafter there would make every load fail."""
    say(f"as lenders do, {' and '.join(lender.name for lender in lenders)} can read and change the texts")
    for lender in lenders:
        if _lends_gpu(lender.name):
            host.exclude_from_drafting(lender.key, "the plan gives this machine's GPU to the target")


def _set_aside_drafter_ram(
    lenders: list[GuestState], footprint: Footprint, options: ModelOptions, host: PairingHost
) -> None:
    """Reserve RAM on each lender for a drafter, and let the lender draft only if the drafter fits into it."""
    reserve_bytes_by_lender = spread.drafter_reserves(footprint, options)
    for lender in lenders:
        if lender.name not in reserve_bytes_by_lender:
            continue
        reserve_bytes = reserve_bytes_by_lender[lender.name]
        proxy = servers.get_proxy(lender.name)
        proxy.devices = [device._replace(free=device.free - reserve_bytes) for device in proxy.devices]
        reason = "the plan gives this machine's RAM to the target"
        host.limit_task_size(lender.key, spread.max_drafter_weight_bytes(reserve_bytes), reason)
