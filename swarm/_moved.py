"""Keeps the names of earlier releases working: modules, for `import` and for `python -m`, and the names in them.

An old name gives the same object as the new one, so classes and module state exist only once.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

_MOVED = {  # (old package, new package): modules
    ("", "cli"): (
        "chat completion demo doctor evaluate export finish identity invite limits monitor pause plan remove resume "
        "service status"
    ),
    ("", "config"): "hours",
    ("", "host"): "pasted program",
    ("", "host.hub"): "hub_answer",
    ("", "host.libraries"): "installation",
    ("", "peer.options"): "peer_options",
    ("", "peer.supervision"): "every_gpu peer_signals restart",
    ("averaging.state", "averaging.decisions"): (
        "common_versions finality shares staleness standing trainer_count unlinked"
    ),
    ("averaging.state", "averaging.methods"): "long_run",
    ("averaging.sync", "averaging.catch_up"): (
        "amendment_exchange ask_credit departure download reconcile state_sync tips"
    ),
    ("control", "peer"): "steering",
    ("control", "peer.supervision"): "service_files",
    ("data", "data.base"): "batch sample seeded_rng text_stream",
    ("data", "data.examples"): "chat_examples denoising example_maker few_shot objectives row_packing",
    ("data", "data.files"): (
        "csv_rows file_content file_rows json_rows local_files saved_datasets stdlib task_files text_cache "
        "text_documents"
    ),
    ("data", "data.sources"): "file_samples found_format held_out_split hub left_out shards text_size",
    ("data", "data.stream"): (
        "concatenated_stream held_out_data mixture prefetcher readable_samples row_source sample_reader"
    ),
    ("data", "data.text"): "chat_rows chat_template row_formats special_tokens tokenizer tokenizer_files",
    ("data.shared", "data.sources"): "chunk_writer",
    ("data.shared", "data.stream"): "shared_stream split_reader",
    ("evaluation", "evaluation.offline"): (
        "chosen_rows evaluation_report given_text lm_eval_harness raft_benchmark raft_benchmark_files task_accuracy"
    ),
    ("evaluation", "evaluation.online"): "shared_validation validator",
    ("host", "host.hardware"): "device device_timing disk_use malloc memory retention sensors stay_awake write_budget",
    ("host", "host.hub"): "download_progress gated_models hub_answer hub_client",
    ("host", "host.libraries"): "installation torch_companions",
    ("inference", "cli"): "model_options",
    ("inference", "evaluation"): "held_out_evaluation validation_set",
    ("inference", "evaluation.offline"): (
        "evaluation_report lm_eval_harness raft_benchmark raft_benchmark_files task_accuracy"
    ),
    ("inference", "evaluation.online"): "validator",
    ("model", "model.base"): "frozen_matrix received_base",
    ("model", "model.compute"): "autocast gelu packed_mask segment_attention split_bf16",
    ("model", "model.export"): "export_settings hf_folder model_card peft_adapter",
    ("model", "model.weights"): (
        "drawn_tensor hub_download hub_tensors initial_weights new_rows safetensors_reader stored_tensor weight_init "
        "weight_slices"
    ),
    ("network", "network.access"): "membership reputation tickets",
    ("network", "network.discovery"): "dht heartbeats join peer_directory peer_table record_tree removal_notices",
    ("network", "network.nat"): "first_contact hole_punching port_mapping reachability",
    ("network", "network.transport"): (
        "bandwidth body_budget daemon dial_guard endpoint hivemind_patches incoming_requests link pacing send_queue "
        "throttle watchdog"
    ),
    ("network", "network.wire"): "background_tasks call_rates frames interfaces keys maddr records",
    ("network.nat", "network.transport"): "dial_guard",
    ("participant", "participant.contacts"): (
        "access_file address_book invitation inviting join_command nearby own_forwarders"
    ),
    ("participant", "participant.control"): "amendment_keeper recovery",
    ("participant", "participant.entry"): "arrive first_part hub_revisions restore run_choice run_folder",
    ("participant", "participant.reports"): "alone contributor_book late_members layer_exchange report stage_map",
    ("peer", "peer.ending"): "ending_effects late_texts run_ending",
    ("peer", "peer.management"): "current_run preparation removal_cost run_survey spoken_code",
    ("peer", "peer.options"): "kept_invitation mdns_choice option_checks peer_options run_settings stored_role verbs",
    ("peer", "peer.supervision"): "child_peer every_gpu peer_signals restart service_files shutdown_deadline",
    ("pipeline", "placement"): "placement placement_snapshot stage_transition throughput",
    ("session", "host"): "control_socket",
    ("session", "peer"): "joining local_swarm process_shell steering taking_turns",
    ("session", "peer.ending"): "run_ending",
    ("session", "peer.management"): "run_survey spoken_code",
    ("session", "peer.options"): "kept_invitation mdns_choice option_checks peer_options run_settings verbs",
    ("session", "peer.supervision"): "every_gpu peer_signals restart service_files shutdown_deadline",
    ("session.group", "peer.group"): (
        "announcer follower following group_invitation letter_poller owned_group owner_boards"
    ),
    ("testing", "peer"): "local_swarm",
    ("train.holding", "train.holding.checks"): "cpu_precision device_check",
    ("train.holding", "train.holding.plan"): (
        "block_memory disk_needs fragment_sizes memory_modes memory_planner microbatches mode_selector peer_snapshot "
        "planner speed_forecast turn_modes"
    ),
    ("train.life", "participant"): "assemble leave mover participant peer_text",
    ("train.life", "participant.contacts"): "access_file address_book",
    ("train.life", "participant.control"): "amendment_keeper recovery",
    ("train.life", "participant.entry"): "arrive first_part restore run_choice",
    ("train.life", "participant.reports"): "contributor_book report",
    ("train.life", "participant.text"): "shared_text text_exchange text_found text_origin text_watch",
    ("train.optim", "model.compute"): "compile_trials",
    ("train.optim", "train.step"): "grpo",
}
_RENAMED = {
    "api.loop.loop_ending": "api.loop.loop_peer",
    "api.loop.loop_node": "api.loop.loop_participant",
    "api.loop.loop_session": "api.loop.loop_peer",
    "api.loop.weight_copies": "api.loop.loop_participant",
    "api.progress_bar": "api.handle",
    "averaging.catch_up.divergence": "averaging.catch_up.replayer",
    "averaging.catch_up.outlook": "averaging.catch_up.backlog",
    "averaging.catch_up.patience": "network.chunk_transfer",
    "averaging.catch_up.rewind": "averaging.catch_up.state_sync",
    "averaging.commits.memory_check": "averaging.state.state_store",
    "averaging.commits.oversized": "averaging.commits.result_fetcher",
    "averaging.commits.result_sources": "averaging.commits.result_fetcher",
    "averaging.reduce.median": "averaging.reduce.robust",
    "averaging.reduce.pace": "averaging.reduce.trust",
    "averaging.round.patience": "averaging.round.deadlines",
    "averaging.seats.first_stage": "averaging.seats.surplus",
    "averaging.state.buckets": "averaging.state.layout",
    "averaging.state.course": "averaging.state.control",
    "averaging.sync.heads": "averaging.catch_up.tips",
    "config_access": "config.access",
    "config_data": "config.data",
    "config_lora": "config.lora",
    "config_peer": "config.peer",
    "config_reader": "config.reader",
    "control.owner_socket": "host.control_socket",
    "data.copied_text": "data.stream.sample_reader",
    "data.file_patterns": "data.files.local_files",
    "data.file_places": "data.files.file_offsets",
    "data.files.compressed_streams": "data.files.file_content",
    "data.files.pdf_text": "data.files.office",
    "data.hub_samples": "data.sources.hub",
    "data.opening_stream": "data.stream.concatenated_stream",
    "data.sample_file": "data.stream.sample_reader",
    "data.sources.copied_passages": "data.sources.held_out_split",
    "data.sources.held_out_balance": "data.sources.held_out_split",
    "data.text.chat_exports": "data.text.chat_rows",
    "data.text.spellings": "data.text.row_formats",
    "data.text_parts": "data.files.text_documents",
    "data.token_file": "data.stream.concatenated_stream",
    "evaluation.answer_cache": "evaluation.measurement",
    "evaluation.answer_metrics": "evaluation.offline.task_accuracy",
    "evaluation.exam": "evaluation.measurement",
    "evaluation.final_exam": "evaluation.online.shared_scorecard",
    "evaluation.noise": "train.storage.verdict",
    "evaluation.offline.answer_metrics": "evaluation.offline.task_accuracy",
    "evaluation.post_training_sets": "evaluation.validation_set",
    "evaluation.questions": "evaluation.generation",
    "evaluation.score_keeper": "evaluation.online.shared_scorecard",
    "evaluation.stage_validator": "evaluation.online.validator",
    "evaluation.stored_outcomes": "evaluation.online.stored_model",
    "forecast.block_time": "forecast.measured",
    "host.hardware.huge_pages": "host.program",
    "host.huge_pages": "host.program",
    "host.store.progress": "host.store.run_store",
    "inference.answer_metrics": "evaluation.offline.task_accuracy",
    "inference.runtimes.quantization": "inference.runtimes.gguf_export",
    "model.adapters.fused_product": "model.adapters.linear",
    "model.block_compiler": "model.compute.compile_trials",
    "model.export.legacy_keys": "model.export.export_settings",
    "network.dht_access": "network.discovery.dht",
    "network.discovery.dht_access": "network.discovery.dht",
    "network.discovery.fragment_holders": "network.discovery.peer_directory",
    "network.fragment_holders": "network.discovery.peer_directory",
    "network.places": "network.transport.connection_limits",
    "network.transport.greeting": "network.transport.endpoint",
    "new_run.encoding_question": "new_run.questions",
    "new_run.fitting_base": "new_run.settings",
    "new_run.from_scratch": "new_run.settings",
    "new_run.label_column": "new_run.questions",
    "new_run.new_model.shapes": "new_run.new_model.design",
    "new_run.row_length": "new_run.settings",
    "participant.control.rollback_choice": "participant.control.recovery",
    "participant.join_line": "participant.contacts.join_command",
    "participant.mailbox.owner_changes": "participant.mailbox.owner_mailbox",
    "participant.node": "participant.base",
    "participant.own_status": "participant.base",
    "peer_session": "peer.process",
    "pipeline.finished": "pipeline.admission",
    "pipeline.piece_tuner": "pipeline.origin",
    "placement.coverage": "placement.placement",
    "plan_report": "forecast.report",
    "session.option_table": "config.peer",
    "session.peer_session": "peer.process",
    "session.rendezvous_session": "peer.rendezvous",
    "testing.faults.books": "testing.faults.invariants",
    "testing.faults.outcome": "testing.faults.scenario",
    "testing.faults.story": "testing.faults.scenario",
    "testing.faults.text_tally": "testing.faults.evening",
    "train.life.join_line": "participant.contacts.join_command",
    "train.life.lazy_text": "participant.text.training_text",
    "train.life.own_status": "participant.base",
    "train.life.text": "participant.text.training_text",
    "train.loop.own_microbatches": "train.loop.trainer",
    "train.loop.peer_step": "train.loop.trainer",
    "train.loop.stage": "train.loop.trainer",
    "train.loop.whole": "train.loop.trainer",
    "train.optim.compiling_inner": "train.step.training_step",
    "train.optim.inner": "train.step.training_step",
    "train.optim.optimizers": "train.step.fragment_set",
    "train.step.copier": "codec.transfer",
    "train.storage.disk_plan": "train.holding.plan.disk_needs",
    "ui.time_saved": "ui.ending",
}
NEW_NAMES = {
    f"swarm.{old}.{module}".replace("..", "."): f"swarm.{new}.{module}"
    for (old, new), modules in _MOVED.items()
    for module in modules.split()
} | {f"swarm.{old}": f"swarm.{new}" for old, new in _RENAMED.items()}
_REMOVED_PACKAGES = (
    "swarm.averaging.sync",
    "swarm.control",
    "swarm.session",
    "swarm.session.group",
    "swarm.train.life",
)
_ATTRIBUTES = {  # module: {old name: new name, preceded by its module if that is another one}
    "cli": {
        "EXAMPLE_PEER": "peer.options.option_checks.EXAMPLE_PEER",
        "MIN_MEMORY_BYTES": "config.peer.MIN_MEMORY_BYTES",
        "MIN_UPLOAD_BYTES": "config.peer.MIN_UPLOAD_BYTES_PER_S",
        "RUN_ID_PATTERN": "config.peer.RUN_ID_PATTERN",
        "make_parser": "peer.options.peer_options.make_parser",
        "parse": "peer.options.peer_options.parse_peer_config",
    },
    "cli.chat": {
        "HELP": "CHAT_HELP",
        "MAX_TOKENS": "DEFAULT_ANSWER_TOKENS",
        "Screen": "AnswerPrinter",
        "answered": "print_answer",
        "lines": "input_lines",
        "say": "print_stderr",
    },
    "cli.evaluate": {"SEQUENCES": "DEFAULT_SEQUENCES", "progress": "progress_printer", "say": "print_stderr"},
    "cli.finish": {"FINISH_S": "cli.stop.FINISH_S", "run": "cli.stop.run"},
    "cli.plan": {
        "KNOWN": "KNOWN_SHAPES",
        "MAIN_BESIDE": "MAIN_MEMORY_BY_GPU",
        "USUAL": "DEFAULT_MEMORY",
        "check": "check_plan_options",
        "compared": "compare_traffic",
        "described": "describe_machine",
        "described_lines": "describe_topology",
        "foretold": "describe_forecast",
        "known": "with_known_shape",
        "lines_of": "topology_of",
        "machine_of": "parse_machine",
    },
    "config.hours": {"DAY": "DAY_MINUTES", "spelled": "format_minute", "this_minute": "minute_of_day"},
    "config.reader": {"build": "dataclass_from_dict", "shown": "short_repr"},
    "forecast.report": {"lines": "format_plan"},
    "host.libraries.installation": {"NEED_EXTRAS": "_retired.NEED_EXTRAS"},
    "peer": {
        "CalledOff": "peer.supervision.peer_signals.CalledOff",
        "ECHO_S": "peer.process.ECHO_S",
        "POLL_S": "peer.process.POLL_S",
        "Stop": "peer.supervision.peer_signals.Stop",
        "launch": "peer.process.launch",
        "live": "peer.process.run_and_report",
        "make_parser": "peer.options.peer_options.make_parser",
        "parse_peer_config": "peer.options.peer_options.parse_peer_config",
        "run": "peer.process.run",
        "run_and_report": "peer.process.run_and_report",
        "show_preview": "peer.process.show_preview",
    },
    "peer.options.peer_options": {
        "MIN_MEMORY_BYTES": "config.peer.MIN_MEMORY_BYTES",
        "MIN_UPLOAD_BYTES_PER_S": "config.peer.MIN_UPLOAD_BYTES_PER_S",
        "RUN_ID_PATTERN": "config.peer.RUN_ID_PATTERN",
    },
    "peer.process": {"PeerSession": "Peer"},
    "peer.supervision.restart": {
        "ALIVE_S": "SUPERVISOR_POLL_S",
        "LIBRARIES": "PRELOADED_MODULES",
        "Live": "PeerMain",
        "SOUND_S": "EARLY_S",
        "how": "describe_exit",
        "pause_before_next": "restart_delay_s",
        "resuming": "resume_config",
        "wait_for": "_retired.wait_for",
        "watch": "_retired.watch",
    },
}


def moved_attribute(module: str, name: str) -> Any:
    """What `name` of `module` is called today, for the module's `__getattr__`. Raises AttributeError."""
    new = _ATTRIBUTES.get(module.removeprefix("swarm."), {}).get(name)
    if new is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    home, _, new_name = new.rpartition(".")
    return getattr(importlib.import_module(f"swarm.{home}" if home else module), new_name)


def renamed_arguments(**new_names: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """A decorator for a function that must still accept the keywords of an earlier release, given as old="new"."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            return function(*arguments, **{new_names.get(name, name): value for name, value in keywords.items()})

        vars(call)["renamed_arguments"] = new_names
        return call

    return decorate


class _AliasLoader(SourceFileLoader):
    """Loads the module of another name. `name` and `path` are those of the new module."""

    def exec_module(self, module: ModuleType) -> None:
        new = sys.modules[module.__name__] = importlib.import_module(self.name)
        if self.name.removeprefix("swarm.") in _ATTRIBUTES:
            vars(new)["__getattr__"] = functools.partial(moved_attribute, self.name)

    def get_code(self, fullname: str) -> CodeType | None:  # for `python -m`
        return SourceFileLoader(self.name, self.path).get_code(self.name)


class MovedModuleFinder:
    """A finder for `sys.meta_path` that resolves the old names."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in _REMOVED_PACKAGES:
            return ModuleSpec(name, None, is_package=True)
        new = importlib.util.find_spec(NEW_NAMES[name]) if name in NEW_NAMES else None
        if new is None or new.origin is None:
            return None
        return ModuleSpec(name, _AliasLoader(new.name, new.origin), origin=new.origin)
