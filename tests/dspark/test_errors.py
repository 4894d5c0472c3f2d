"""The fields of `UserError`, from which callers reword an error."""

import copy

import pytest

from dspark.errors import UserError


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (UserError("all: in one"), "all: in one"),
        (UserError("too many", option="--slots", value=9, remedy="give 8"), "--slots 9: too many: give 8"),
        (UserError(option="--slots", value=0, remedy="give 1"), "--slots 0: give 1"),
        (UserError("it is empty", option="--config"), "--config: it is empty"),
    ],
)
def test_the_text_joins_the_given_parts_and_a_copy_keeps_them(error, text):
    duplicate = copy.copy(error)  # it calls the constructor again, with the text alone
    assert str(error) == str(duplicate) == text
    assert vars(duplicate) == vars(error)


def test_only_the_named_option_is_renamed():
    error = UserError("--slots is too large", option="--slots", value=9)
    assert error.rename_option("--slots", "slots") == "slots 9: --slots is too large"
    assert error.rename_option("--slots") == "9: --slots is too large"
    assert error.rename_option("--target") == str(error)
