"""The start of a run with many small fragments builds the model's skeleton no more often than one with few."""

import dataclasses
import hashlib

import pytest
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

from swarm.config import AccessConfig, canonical_json, run_from_dict, run_from_json
from swarm.config.packing import MAX_RUN_CONFIG_BYTES, pack_config, unpack_config
from swarm.errors import ConfigError
from swarm.launch.run_choice import RunDraft, complete_run
from swarm.model import fragments
from swarm.model.model_builder import embed_local_config
from swarm.network.wire.keys import Keypair

LAYERS = 12
MODEL = {"vocab_size": 257, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}


def run_of(model, count):
    return run_from_dict({"name": "t", "model": model, "fragments": count, "data": {"stdlib": True}}, origin="t.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("lora", [None, {"rank": 2}])
def test_small_fragments_are_built_together_with_the_same_digests(tmp_path, monkeypatch, lora):
    def start(count):
        built.clear()
        run = embed_local_config(run_of({"source": str(tmp_path), "lora": lora}, count))
        run, _ = complete_run(RunDraft(run, str(tmp_path) if lora else None, str(tmp_path)), part=(0, count // 2))
        return run.initial_digests, run.base_digests, len(built)

    LlamaForCausalLM(LlamaConfig(**MODEL, num_hidden_layers=LAYERS)).save_pretrained(tmp_path)
    built, build = [], AutoModelForCausalLM.from_config
    monkeypatch.setattr(AutoModelForCausalLM, "from_config", lambda *a, **k: built.append(1) or build(*a, **k))
    *_, for_few = start(4)
    *digests, for_many = start(LAYERS)
    monkeypatch.setattr(fragments, "GROUP_VALUES", 0)
    *one_by_one, for_each = start(LAYERS)
    assert digests == one_by_one and for_many <= for_few < for_each


def test_config_with_adapters_in_80_fragments_fits_a_record():
    digests = [hashlib.sha256(bytes([number])).hexdigest() for number in range(160)]
    run = dataclasses.replace(
        run_of({"config": {"model_type": "llama", "num_hidden_layers": 80}, "lora": {"rank": 2}}, 80),
        access=AccessConfig(Keypair(bytes(32)).peer_id),
        initial_digests=digests[:80],
        base_digests=[digest[:32] for digest in digests[80:]],
    )
    assert run_from_json(unpack_config(pack_config(canonical_json(run))), run_id=run.run_id) == run


@pytest.mark.parametrize("record", ["{}", "é", '"', pack_config(b" " * 100 * MAX_RUN_CONFIG_BYTES)])
def test_record_that_is_no_config_is_refused(record):
    with pytest.raises(ConfigError, match="a run config from the swarm"):
        run_from_json(unpack_config(record))
