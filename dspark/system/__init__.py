"""Hides what Linux, macOS and Windows do differently.

The parts that the wire protocol needs too are in `dspark_proto.system`, and are exported here as well. No module
outside these two packages checks the platform, or calls a function that one of the systems lacks.
`tests/tooling/test_systems.py` enforces this rule, and has its exceptions.

Constants of an operating system have that system's names. Platforms are told apart by `if sys.platform ... else`,
which lets `mypy --platform` check each branch.
"""

from dspark.system.disk_usage import stored_bytes
from dspark.system.files import (
    PrivateFolder,
    expose_open_file,
    extend_sparse_file,
    is_owned_by_user,
    read_at,
    supports_sparse_files,
    try_lock,
)
from dspark.system.init_process import fork_if_first_process, is_duplicate_signal
from dspark.system.libraries import find_exporting_library
from dspark.system.memory import (
    MUST_COMMIT,
    address_of,
    commit,
    decommit,
    read_ahead,
    release_pages,
    shrink_threads,
    sparse_memory,
    trim_heap,
)
from dspark.system.processes import (
    OUT_OF_STACK,
    OUT_OF_TIME,
    Subprocess,
    ThreadProbe,
    describe_crash,
    disable_crash_reports,
    find_interpreter,
    identify_process,
    is_parent_alive,
    limit_cpu_time,
    limit_memory,
    limit_memory_growth,
    lower_priority,
    lower_thread_priority,
    max_open_files,
    open_inherited_pipe,
    open_pipe_for_child,
    pass_pipe_to_child,
    prepare_process,
    raise_max_open_files,
    terminate_main_thread,
    termination_signals,
    wait_for_end_of_input,
)
from dspark.system.processors import allowed_cpus, core_records, processor_name, sysctl, sysctl_text
from dspark.system.sleep import prevent_idle_sleep
from dspark.system.sockets import EVENT_LOOP, count_unsent_bytes, make_interruptible, watch_readable
from dspark.system.terminal import is_in_foreground, without_echo
from dspark_proto.system import (
    IS_LINUX,
    IS_POSIX,
    POLLIN,
    UNIX,
    Memory,
    allow_rebinding,
    anonymous_memory,
    c_library,
    describe_exposure,
    is_same_user,
    open_private,
    poll,
)
