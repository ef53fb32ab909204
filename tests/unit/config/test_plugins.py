"""How the names in a run become methods, optimizers and codecs, and what a peer without them can still do."""

import json
import sys
from dataclasses import replace

import pytest

from swarm.averaging.methods import method_of
from swarm.cli import runs, status
from swarm.config import DataConfig, ModelConfig, RunConfig, canonical_json, plugins, run_from_json
from swarm.config.averaging import DILOCO
from swarm.config.run import check_plugin_names
from swarm.errors import ConfigError, PluginError
from swarm.home.home import Home
from tests.plugins import installed
from tests.unit.cli.test_runs_command import store

RUN = RunConfig("notes", ModelConfig(source="some/model"), DataConfig(files=["notes"]))


def received(kind, name):
    section, key = plugins.KEYS[kind].split(".")
    document = json.loads(canonical_json(RUN))
    document[section][key] = name
    return run_from_json(json.dumps(document).encode())


@pytest.mark.parametrize("kind", plugins.KEYS)
@pytest.mark.parametrize("name", ["os:system", "trap:attribute", "trap.module", "trap"])
def test_no_name_in_a_run_imports_a_module(kind, name):
    with installed("trap", {}) as folder:
        (folder / "trap.py").write_text("attribute = 1")
        with pytest.raises(ConfigError, match=f"the {kind} trap is not installed|must be a name"):
            check_plugin_names(received(kind, name))
    assert "trap" not in sys.modules


@pytest.mark.parametrize("kind", plugins.KEYS)
def test_a_stored_run_without_its_plug_in_is_listed_like_any_other(kind, tmp_path, capsys):
    run = received(kind, "absent")
    with Home.open(tmp_path) as home:
        store(home, run, 400)
    for command in runs, status:
        command.main(["--home", str(tmp_path)])
        text = capsys.readouterr().out
        assert run.run_id in text and "damaged" not in text


def test_states_of_an_absent_method_are_not_guessed_at():
    with pytest.raises(PluginError, match="the method absent is not installed"):
        method_of(received("method", "absent")).num_buffers  # noqa: B018


def test_reading_a_run_imports_no_plug_in_and_a_broken_one_is_named():
    with installed("broken", {"swarm.methods": {"broken": "broken:METHOD"}}) as folder:
        (folder / "broken.py").write_text(f"open({str(folder / 'imported')!r}, 'w').close()\n1 / 0")
        run = received("method", "broken")
        assert not (folder / "imported").exists()
        with pytest.raises(PluginError, match="the method broken cannot be imported from broken:METHOD"):
            check_plugin_names(run)


def test_built_in_names_come_from_the_package_and_not_from_stale_or_foreign_metadata():
    with (
        installed("swarm-train", {"swarm.methods": {"local": "gone:DILOCO", "removed": "gone:METHOD"}}),
        installed("other", {"swarm.methods": {"local": "other:METHOD"}}),
    ):
        assert plugins.load("method", "local") is DILOCO
        with pytest.raises(PluginError, match="not installed"):
            plugins.find("method", "removed")


def test_a_name_of_two_packages_is_refused():
    with (
        installed("one", {"swarm.codecs": {"same": "one:Codec"}}),
        installed("two", {"swarm.codecs": {"same": "two:Codec"}}),
        pytest.raises(PluginError, match="several packages register the codec same"),
    ):
        plugins.find("codec", "same")


def test_the_entry_point_of_a_method_must_be_its_record():
    entries = {"swarm.methods": {"class": "swarm.averaging.methods.long_run:LongRun"}}
    with installed("wrong", entries), pytest.raises(ConfigError, match="must be an AveragingMethod"):
        check_plugin_names(replace(RUN, averaging=replace(RUN.averaging, mode="class")))
