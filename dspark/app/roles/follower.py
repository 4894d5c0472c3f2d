"""The role of a rank above 0, which computes its share of the model for rank 0."""

from dspark.app.roles.request import ServeRequest
from dspark.app.serving import default_pair, groups


def run(request: ServeRequest) -> None:
    model, _ = default_pair.choose(request.model, request.options.http, request.speculative, request.is_given)
    groups.follow_verifier(request.place, model, request.options.link)
