"""The process group of tensor or pipeline parallelism as one rank sees it: its collectives, and how it fails.

Rank 0 broadcasts a *plan*, which describes one step of work, and all ranks then run that step's collectives. Plans are
numbered, and a collective carries that number and its size, so a rank that is out of step is found at once. Between
plans the other ranks sleep on their connection, never in a collective. Nothing is repaired: after any failure, every
call raises GroupBrokenError on every rank.

The ranks of a pipeline use no collectives. They exchange messages through a `MessageLink` on each of `connections`.

A rank also fails if it raises an exception, is at another step, or sends invalid ids or sizes. Rank 0 commits tokens
only after every rank has done its part.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, cast

import numpy as np
from msgspec import Struct
from msgspec.msgpack import Decoder
from numpy.typing import NDArray

from dspark.errors import GroupBrokenError, UserError
from dspark.parallel import half_precision, shared_memory
from dspark.parallel.connection import OutOfStepError, RankConnection
from dspark.parallel.heartbeats import STOPPED, Heartbeats
from dspark.parallel.native_callbacks import NativeCallback, address_of
from dspark.parallel.rendezvous import Membership
from dspark.parallel.system import RankSystem
from dspark.process.installation import packages

if TYPE_CHECKING:
    from torch import Tensor

    from dspark.parallel.torch_backend import TorchBackend


_MAX_PLAN_BYTES = 1 << 31
_IDLE_S = 1.0
"""The time for which another rank waits for a plan before it checks whether to leave."""


class CollectiveTraffic(Struct):
    """The running totals of the collectives between two ranks over TCP."""

    exchanges: int = 0
    sent_bytes: int = 0
    waited_s: float = 0.0
    """The time spent within them, whether on the link or on a slower rank."""


class RankGroup:
    """The ranks that compute one model. Call `connect`, load the model, and then call `start`.

    One thread at a time may compute. Set `leaving` to make `plans` end as soon as rank 0 has no work. That has no
    effect while rank 0 is draining, since it will then end the group itself.

    `compact` sends partial sums in 16 bits instead of 32. `weights` gives the relative size of each rank's shard, by
    default equal. Both must be the same on all ranks, and may be changed until the model is loaded.
    `system` supplies the clock, threads and selectors, which a simulation replaces.
    """

    def __init__(
        self,
        membership: Membership,
        load_deadline_s: float,
        step_deadline_s: float,
        system: RankSystem | None = None,
        *,
        compact: bool = False,
        weights: Sequence[int] | None = None,
        load_silence_s: float = math.inf,
    ) -> None:
        self.rank = membership.rank
        self.size = len(membership.hosts)
        self.epoch = membership.epoch  # the group's random id
        self.hosts = membership.hosts
        self.system = system or RankSystem()
        self.load_silence_s = min(load_silence_s, load_deadline_s)
        """The time for which a rank may send no heartbeat while the group loads."""
        self.heartbeats = Heartbeats(membership, self.load_silence_s, self.system)
        self.backend = "tcp"
        self.compact = compact
        self.weights = weights
        self.traffic = CollectiveTraffic()
        self.step = 0  # the number of the current plan
        self.leaving = False
        self.on_start: Callable[[], None] = lambda: None
        self.on_idle: Callable[[], None] = lambda: None  # within `plans`, after each second without a plan
        self.on_torch_collective: Callable[[], None] = lambda: None  # before each collective of gloo or NCCL
        self.on_excused_wait: Callable[[], None] = lambda: None  # whenever `excuse_silence` returns True
        self.is_idle: Callable[[], bool] = lambda: membership.rank > 0
        """Whether no client waits for this rank. Only rank 0 has clients, so it alone enforces the step deadline."""
        self.connections = membership.work
        """The connections for work: on rank 0 one to each other rank in order, and elsewhere the one to rank 0."""
        self.load_deadline_s = load_deadline_s
        self.step_deadline_s = step_deadline_s
        self._shared: shared_memory.SharedMemory | None = None
        self._torch: TorchBackend | None = None
        self._leading = False  # whether this is rank 0 within a plan
        self.max_plan_bytes = _MAX_PLAN_BYTES
        self._posted_count = 0  # all-gathers whose own part is sent, and whose peer's part is still to be read
        self._native_gather = NativeCallback(self._gather_over_tcp, self.size, self.together)
        self._native_post = NativeCallback(self._post, self.size, self.together)
        for connection in self.connections:
            connection.make_duplex(self.system.selector(), load_deadline_s)
        self.heartbeats.on_end(self._interrupt)

    def connect(self, backend: str, device: str, *, private_network: bool = False) -> None:
        """Choose the backend for hidden states: auto, shm, tcp, gloo or nccl.

        Raises UserError if shm fails, or if gloo or NCCL would connect hosts on a network that is not private.
        """
        peer_socket = self.connections[0].socket
        # Find out whether all ranks are on one host.
        is_local = self.vote(peer_socket.getsockname()[0] == peer_socket.getpeername()[0])
        if backend == "shm" or (is_local and backend != "tcp"):
            self._shared = shared_memory.open_on_all(self.epoch, self.rank, self.size, self.step_deadline_s, self.vote)
        if backend == "shm" and self._shared is None:
            raise UserError(
                "--distributed-backend shm needs the compiled library, and one /dev/shm with room for all: use auto"
            )
        allows_unencrypted = is_local or private_network
        if backend == "auto":
            # Ranks on one host need no torch, so a full /dev/shm must not make them ask for it.
            prefers_tcp = self.size == 2 or not allows_unencrypted or (is_local and not packages.has("torch"))
            socket_backend = "tcp" if prefers_tcp else "gloo"
            cpu_backend = "shm" if self._shared else socket_backend
            backend = "nccl" if device.startswith("cuda") else cpu_backend
        self.backend = backend
        if backend in ("gloo", "nccl"):
            if not allows_unencrypted:
                raise UserError(
                    f"{backend} cannot encrypt its traffic between hosts: if nobody else can read this network, give "
                    "all ranks --private-network, and otherwise --distributed-backend tcp, which is slower"
                )
            from dspark.parallel.torch_backend import TorchBackend

            def broadcast_int(value: int) -> int:
                return int(self.broadcast(np.array([value]), source=0)[0])

            self.vote(True)  # a barrier with the load deadline, since importing torch can outlast the step deadline
            with self.together():
                self._torch = TorchBackend(backend, self.rank, self.size, peer_socket, broadcast_int, device)
                self._torch.set_deadline(self.step_deadline_s)

            def gather(parts: memoryview) -> None:
                assert self._torch is not None
                self._run_torch_collective(self._torch.gather, np.frombuffer(parts, np.uint8))

            self._native_gather = NativeCallback(gather, self.size, self.together)

    def start(self, *, is_first: bool = True) -> None:
        """Wait until all ranks have loaded, at first or new weights later. From here on the step deadline holds."""
        self.vote(True)  # a barrier
        self.heartbeats.expect_within(self.step_deadline_s)
        for connection in self.connections:
            connection.timeout_s = self.step_deadline_s
        if is_first:
            self.on_start()

    def excuse_silence(self, rank: int) -> bool:
        """Return whether the step deadline is suspended: `rank` is unreachable, but no request is waiting for it.

        The heartbeats still end the group after their `idle_silence_s`.
        """
        is_excused = self.heartbeats.idle_silence_s > 0 and self.heartbeats.is_silent(rank) and self.is_idle()
        if is_excused:
            self.on_excused_wait()
        return is_excused

    def close(self) -> None:
        self.heartbeats.end(f"{self.heartbeats.name(self.rank)} was stopped" if self.rank else STOPPED)
        self.heartbeats.close()
        for connection in self.connections:
            connection.close()
        self._torch = None

    # Plans.

    @contextmanager
    def together(self, plan: object = None, *, awaits_gpus: bool = False) -> Iterator[None]:
        """Wrap work that all ranks do, so that an exception on one ends the group. Rank 0 first sends out `plan`.

        With `awaits_gpus`, rank 0 may replay or wait for CUDA graphs, whose collectives call no method here. The step
        deadline then holds for the block. It ends with `check`, since an aborted collective gives garbage and no error.
        """
        begins_leading = (plan is not None or awaits_gpus) and not self._leading
        try:
            if begins_leading:
                self._leading = True
            if awaits_gpus and self.backend == "nccl":
                self.heartbeats.computing = self.system.now_s()
            if plan is not None:
                self._next_step()
                for connection in self.connections:
                    self._transfer(connection, connection.send, plan)
            yield
            if awaits_gpus:
                self.check()
        except Exception as error:
            self.heartbeats.end(f"{self.heartbeats.name(self.rank)} failed: {type(error).__name__}: {error}")
            raise
        finally:
            if begins_leading:
                self._leading = False
                self.heartbeats.computing = None

    @contextmanager
    def following(self) -> Iterator[None]:
        """Wrap all the work of a rank other than 0, so that a normal stop of rank 0 ends the block without an error.

        Rank 0 does not wait for the others when it stops, so they may be in the middle of a plan.
        """
        try:
            with self.together():
                yield
        except GroupBrokenError:
            if self.heartbeats.reason != STOPPED:
                raise

    def plans[Plan](self, decoder: Decoder[Plan]) -> Iterator[Plan]:
        """Yield the plans that rank 0 sends. Call this within `following`."""
        (leader,) = self.connections
        while True:
            has_plan = self._transfer(leader, lambda timeout_s, _step: leader.await_frame(timeout_s), _IDLE_S)
            if has_plan:
                self._next_step()
                yield self._transfer(leader, partial(leader.receive, limit=self.max_plan_bytes), decoder)
            elif self.leaving and not self.heartbeats.draining:
                return
            else:
                self.check()
                self.on_idle()

    def agree(self, values: NDArray[np.int64], what: str) -> None:
        """End the group unless all ranks have rank 0's values. `what` names the values in the error message."""
        leader_values, *follower_values = self.all_gather(values).tolist()
        for rank, rank_values in enumerate(follower_values, 1):
            if rank_values != leader_values:
                self._break(rank, f"diverged in step {self.step}: it has another {what} than rank 0")

    def check(self) -> None:
        """Raise GroupBrokenError if the group has ended."""
        if self._shared is not None and (state := self._shared.state).status:
            timeout_reason = f"did not answer within {self.step_deadline_s:g} s"
            is_late = state.status == shared_memory.LATE
            self._break(state.at_fault, timeout_reason if is_late else f"diverged in step {self.step}")
        if self.heartbeats.reason is not None:
            raise GroupBrokenError(self.heartbeats.reason)

    # Collectives. Those in shared memory are C functions, which return nonzero on failure.

    def all_gather[Array: NDArray[Any]](self, values: Array) -> Array:
        parts = np.empty((self.size, *values.shape), values.dtype)
        parts[self.rank] = values
        if not parts.size:
            return cast(Array, parts)
        if self._shared is None:
            self._gather_over_tcp(parts.reshape(-1).view(np.uint8).data)
        elif self._shared.gather(self._shared.address, parts.ctypes.data, values.nbytes):
            self.check()
        return cast(Array, parts)

    def broadcast[Array: NDArray[Any]](self, values: Array, source: int) -> Array:
        return cast(Array, self.all_gather(values)[source])

    def vote(self, vote: bool) -> bool:
        """Wait for all ranks, and return whether all voted True. This uses TCP, where the load deadline applies."""
        votes = np.full(self.size, vote)
        self._gather_over_tcp(votes.view(np.uint8).data)
        return bool(votes.all())

    def sum_tensor(self, part: Tensor) -> Tensor:
        if self._torch is not None:
            return self._run_torch_collective(self._torch.sum, part.contiguous())
        total = part.float().cpu().contiguous()
        if self._shared is None:
            first, *others = self.all_gather(total.numpy())
            total.numpy()[...] = sum(others, first)
        elif self._shared.sum(self._shared.address, total.data_ptr(), total.numel()):
            self.check()
        return total.to(part)

    def all_reduce(self, part: Tensor, *, in_rank_order: bool = False) -> Tensor:
        """Sum a layer's partial outputs [..., hidden] as `sum_tensor` does, but in 16 bits if the group is compact.

        With `in_rank_order`, NCCL too adds in an order that does not depend on an element's place.
        """
        if in_rank_order and self._torch is not None:
            return self._run_torch_collective(self._torch.sum_in_rank_order, part.contiguous())
        if not self.compact or self._torch is not None:
            return self.sum_tensor(part)
        encoded = self.all_gather(half_precision.encode(part.float().cpu().numpy()))
        first, *others = half_precision.decode(encoded)
        return part.new_tensor(sum(others, first))

    def native_collectives(self) -> tuple[int, int, int]:
        """Return the addresses of `gather`, `post` and `context` for the C struct `rank_group`. 0 is NULL."""
        if self._shared is not None and self._torch is None:
            return address_of(self._shared.gather), 0, self._shared.address
        can_post = self.size == 2 and self._torch is None
        return self._native_gather.address, self._native_post.address if can_post else 0, 0

    def _run_torch_collective[Result](self, collective: Callable[[Any], Result], values: object) -> Result:
        self.on_torch_collective()
        began_s = self.system.now_s()
        if self._leading and self.backend == "nccl":  # the call only queues its work: the plan waits for it later
            self.heartbeats.computing = began_s
        try:
            return collective(values)
        except RuntimeError as error:
            self.heartbeats.await_reason(timed_out=self.system.now_s() - began_s >= self.step_deadline_s)
            self._break(self.rank, f"lost the others in {self.backend}: {error}")

    def _gather_over_tcp(self, parts: memoryview) -> None:
        """All-gather `parts`, which has equally many bytes for each rank. More than two ranks go through rank 0."""
        if self.size == 2:
            self._swap(parts)
            return
        length = len(parts) // self.size
        views = [parts[rank * length : (rank + 1) * length] for rank in range(self.size)]
        if self.rank:
            self._transfer(self.connections[0], self.connections[0].send_array, views[self.rank])
        for rank, view in enumerate(views):
            if rank != self.rank:
                connection = self.connections[0 if self.rank else rank - 1]
                self._transfer(connection, connection.receive_array, view)
        if self.rank:
            return
        for connection in self.connections:
            for rank, view in enumerate(views):
                if rank != connection.peer:
                    self._transfer(connection, connection.send_array, view)

    def _post(self, parts: memoryview) -> None:
        """Start to send this rank's half of `parts` to the only other rank."""
        (connection,) = self.connections
        length = len(parts) // 2
        self._transfer(connection, connection.post_array, parts[length:] if self.rank else parts[:length])
        self._posted_count += 1
        self.traffic.exchanges += 1
        self.traffic.sent_bytes += length

    def _swap(self, parts: memoryview) -> None:
        """Complete the oldest posted exchange, or else a new exchange. Both directions travel at once."""
        (connection,) = self.connections
        began_s = self.system.now_s()
        if not self._posted_count:
            self._post(parts)
        length = len(parts) // 2
        self._transfer(connection, connection.receive_array, parts[:length] if self.rank else parts[length:])
        self._posted_count -= 1
        # The peer needs this exchange's frame now.
        # Waiting for later frames could deadlock, because the peer does not read them yet.
        self._transfer(connection, lambda count, _step: connection.flush(except_last=count), self._posted_count)
        self.traffic.waited_s += self.system.now_s() - began_s

    def _next_step(self) -> None:
        self.check()
        self.step += 1
        if self._shared is not None:
            self._shared.state.step = self.step

    # Failure.

    def _transfer[Result](
        self, connection: RankConnection, transfer: Callable[[Any, int], Result], argument: object
    ) -> Result:
        """Call `transfer(argument, step)`, a method of `connection`, and end the group if it fails."""
        try:
            return transfer(argument, self.step)
        except OSError as error:
            self.blame(connection.peer, error, self.step)

    def blame(self, rank: int, error: OSError, step: int) -> NoReturn:
        """End the group because the connection to `rank` has failed in this step, and raise GroupBrokenError."""
        if isinstance(error, OutOfStepError):
            self._break(rank, f"diverged in step {step}: {error}")
        self.heartbeats.await_reason(timed_out=isinstance(error, TimeoutError))
        timeout_reason = f"did not answer within {self.heartbeats.silence_s:g} s"
        self._break(rank, timeout_reason if isinstance(error, TimeoutError) else f"is lost: {error}")

    def _break(self, rank: int, reason: str) -> NoReturn:
        self.heartbeats.end(f"{self.heartbeats.name(rank)} {reason}", None if rank == self.rank else rank)
        raise GroupBrokenError(self.heartbeats.reason) from None

    def _interrupt(self, _reason: str) -> None:
        for connection in self.connections:
            connection.interrupt()
        if self._shared is not None:
            self._shared.state.status = shared_memory.ENDED
        if self._torch is not None:
            self._torch.interrupt()
