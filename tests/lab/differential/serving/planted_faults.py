"""Faults that release 0.7.0 had, as patches for dspark's processes.

A test loads this file as the `sitecustomize` of each process, and names a fault in the variable `FAULT_VARIABLE`. The
patch is applied when the process imports the fault's module, so that the order of its imports stays as it is.
"""

import os
import sys
from copy import replace
from importlib.machinery import PathFinder

FAULT_VARIABLE = "DSPARK_TEST_PLANTED_FAULT"


def let_short_names_take_any_download(model_names):
    resolve_requested = model_names.resolve_requested

    def resolve_among_downloads(name):
        resolved = resolve_requested(name)
        downloads = model_names.short_names.list_downloaded(name)
        return resolve_requested(downloads[0]) if downloads and not resolved.find_path() else resolved

    model_names.resolve_requested = resolve_among_downloads


def free_names_of_missing_sections(discovery):
    find = discovery.ModelDiscovery.find

    def find_without_missing_sections(self, name):
        present = [section for section in self.sections if os.path.exists(section.target)]
        return find(self if present == list(self.sections) else discovery.ModelDiscovery(self.options, present), name)

    discovery.ModelDiscovery.find = find_without_missing_sections


def apply_system_option_on_resume(conversation):
    resume = conversation.TerminalChat.resume

    def resume_with_option(self, chat):
        resume(self, chat)
        self.history = replace(self.history, system=self.options.system or self.history.system)

    conversation.TerminalChat.resume = resume_with_option


def resume_with_latest_model(chatting):
    def choose_latest_model(chat, api_key, api_key_file, may_use_running):
        running = chatting._choose_running_model(None, api_key, api_key_file)
        return find_saved_model(chat, api_key, api_key_file, may_use_running=True) if not running else (None, running)

    find_saved_model = chatting._find_saved_model
    chatting._find_saved_model = choose_latest_model


def load_in_order_of_arrival(pool):
    load = pool.ModelPool._load

    async def load_after_older_requests(self, model):
        while any(other.oldest_arrival < model.oldest_arrival for other in self.models.values()):
            await self._wait_for_change()
        await load(self, model)

    pool.ModelPool._load = load_after_older_requests


def evict_before_checks(model_server):
    check_and_plan = model_server.ModelServer.fits_beside
    load = model_server.ModelServer.load

    async def fit_without_checks(self, others):
        return True

    async def check_and_load(self):
        await check_and_plan(self, [])
        await load(self)

    model_server.ModelServer.fits_beside = fit_without_checks
    model_server.ModelServer.load = check_and_load


def give_model_servers_no_drain(gateway_link):
    initialize = gateway_link.GatewayLink.__init__
    gateway_link.GatewayLink.__init__ = lambda self, http: initialize(self, replace(http, shutdown_timeout=0))


def count_one_descriptor_per_request(routes):
    routes.descriptors._MIN_FORWARDED_REQUESTS = 2**20
    routes.forwarding._LOCAL_SHORTAGES = ()


MODULES = {
    let_short_names_take_any_download: "dspark.hub.model_names",
    free_names_of_missing_sections: "dspark.app.multi_model.discovery",
    apply_system_option_on_resume: "dspark.app.chat.conversation",
    resume_with_latest_model: "dspark.app.commands.chatting",
    load_in_order_of_arrival: "dspark.app.multi_model.pool",
    evict_before_checks: "dspark.app.multi_model.model_server",
    give_model_servers_no_drain: "dspark.app.multi_model.gateway_link",
    count_one_descriptor_per_request: "dspark.app.multi_model.routes",
}
"""The module that each fault patches."""


class PatchingFinder:
    """An import hook that passes a module to `plant` once it has been executed."""

    def __init__(self, plant):
        self._plant = plant

    def find_spec(self, name, path, target=None):
        if name != MODULES[self._plant]:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            self._plant(module)

        spec.loader.exec_module = execute_and_patch
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, PatchingFinder(globals()[os.environ[FAULT_VARIABLE]]))
