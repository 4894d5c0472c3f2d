"""The role of `dspark serve -d`: it starts the same command in the background, and returns when that is ready."""

import typer

from dspark.app.installing import offer
from dspark.app.instances import children
from dspark.app.roles.request import ServeRequest


def run(request: ServeRequest) -> None:
    if request.place.rank > 0:
        raise typer.BadParameter("only rank 0 has a server; `dspark launch -d` runs all ranks", param_hint="--detach")
    arguments = request.arguments
    if request.model_sections is None and request.place.size == 1:
        device = offer.offer_installation(request.model).device  # the child has no terminal at which to ask
        if device != request.model.device:
            arguments = ["--device", device, *arguments]
    children.start_in_background(arguments, request.read_settings_files())
