"""Makes mypy check the field names and types in a call of `copy.replace`, as it does for `copy.replace`."""

from collections.abc import Callable

from mypy.plugin import FunctionSigContext, Plugin
from mypy.plugins.dataclasses import replace_function_sig_callback
from mypy.types import FunctionLike


class CopyReplacePlugin(Plugin):
    def get_function_signature_hook(self, fullname: str) -> Callable[[FunctionSigContext], FunctionLike] | None:
        return replace_function_sig_callback if fullname == "copy.replace" else None


def plugin(version: str) -> type[Plugin]:
    return CopyReplacePlugin
