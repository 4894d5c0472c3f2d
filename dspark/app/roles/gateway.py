"""The role of a server of several models, which starts this command again for each model that is requested."""

from dspark.app.multi_model import cards, gateway
from dspark.app.roles import public
from dspark.app.roles.request import ServeRequest
from dspark.app.serving import endpoints, link_keys


def run(request: ServeRequest) -> None:
    options = request.options
    link_keys.link_security(options.link)  # a wrong file is reported now, and not at the first request
    public.warn_of_unused_pairings(request, "by a server of several models")
    gateway.serve(
        options.several,
        request.model_sections or [],
        public.register(request, endpoints.open_endpoint(options.http), target=None),
        arguments=request.arguments,
        files=request.read_settings_files(),
        answers_folder=options.remembering.answers_folder,
        load_deadline_s=options.ranks.load_deadline_s,
        fixed_contexts=cards.FixedContexts.read(request.context),
    )
