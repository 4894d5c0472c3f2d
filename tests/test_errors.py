"""The fields of `UserError`, from which callers reword an error."""

import pickle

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
def test_the_text_joins_the_given_parts_and_survives_a_trip_to_another_process(error, text):
    copy = pickle.loads(pickle.dumps(error))
    assert str(error) == str(copy) == text
    assert vars(copy) == vars(error)


def test_only_the_named_option_is_renamed():
    error = UserError("--slots is too large", option="--slots", value=9)
    assert error.rename_option("--slots", "slots") == "slots 9: --slots is too large"
    assert error.rename_option("--slots") == "9: --slots is too large"
    assert error.rename_option("--target") == str(error)
