"""GGUF files are read back by transformers, whose reader is independent of our writer. Ollama is a stand-in here;
scripts/check_exports.py uses the real programs."""

import json
import shutil
import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import gguf
import pytest
import torch
from transformers import AutoModelForCausalLM, GPTNeoXConfig

from swarm.cli import export
from swarm.export import hf_folder
from swarm.export.gguf_file import write_gguf
from swarm.export.gguf_quantizer import write_quantized
from swarm.export.runtimes.comparison import compare_answers, own_answer
from swarm.export.runtimes.ollama_template import go_template
from swarm.inference.opened_model import open_model
from tests.unit.data.chat_support import CHATML, letter_tokenizer
from tests.unit.export.chat_models import LLAMA3_ROPE, chat_home, chat_model
from tests.unit.inference.support import make_home, make_weights, recipe


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return chat_home(tmp_path_factory.mktemp("run"), rope_parameters=LLAMA3_ROPE)


@pytest.fixture
def command(home, tmp_path, monkeypatch, capsys):
    def run(*words, home=home):
        return export.main([*map(str, words), "--home", str(home)]), "".join(capsys.readouterr())

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    return run


@pytest.fixture
def ollama(home, monkeypatch):
    """The bodies of its requests by route. It answers chats as swarm does, except for the second."""
    received, chats = {}, []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body, route = self.rfile.read(int(self.headers.get("Content-Length", 0))), self.path.split("/")[2]
            received[route], reply = body, received.get("state", {"models": []})
            if route == "chat":
                chats.append(json.loads(body)["messages"])
                answer = "something else" if len(chats) == 2 else own_answer(target, chats[-1], 32)
                reply = {"message": {"role": "assistant", "content": answer}}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

        do_GET = do_POST

        def log_message(self, *_):
            pass

    with open_model(home, device="cpu", say=print) as target, HTTPServer(("127.0.0.1", 0), Handler) as server:
        monkeypatch.setenv("OLLAMA_HOST", f"127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield received
        server.shutdown()


@pytest.mark.slow_repeats
@pytest.mark.parametrize("family", ["llama", "qwen2", "qwen3"])
def test_a_gguf_file_gives_the_same_logits(tmp_path, family):
    rope = {"rope_type": "default", "rope_theta": 500.0}
    model = chat_model(tmp_path / "base", family, rope_parameters=rope, head_dim=128 if family == "qwen3" else 8)
    hf_folder.export(model, letter_tokenizer(), tmp_path / "model")
    write_gguf(tmp_path / "model", tmp_path / "model.gguf", name="tiny", dtype=torch.float32)
    loaded, ids = AutoModelForCausalLM.from_pretrained(tmp_path, gguf_file="model.gguf"), torch.arange(40)[None]
    torch.testing.assert_close(loaded(ids).logits, model(ids).logits)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "kind, dtype, error", [("Q8_0", torch.bfloat16, 0.01), ("Q8_0", torch.float32, 0.01), ("Q4_0", torch.float16, 0.12)]
)
def test_a_quantized_file_keeps_the_metadata_and_approximates_the_weights(tmp_path, kind, dtype, error):
    model = chat_model(tmp_path / "base")
    hf_folder.export(model, letter_tokenizer(), tmp_path / "model")
    write_gguf(tmp_path / "model", tmp_path / "plain.gguf", name="tiny", dtype=dtype)
    write_quantized(tmp_path / "plain.gguf", tmp_path / "small.gguf", kind)
    plain, small = (gguf.GGUFReader(tmp_path / name) for name in ("plain.gguf", "small.gguf"))
    changed = {name for name, field in plain.fields.items() if field.contents() != small.fields[name].contents()}
    assert changed == {"GGUF.kv_count", "general.file_type"}
    types = {tensor.name.removesuffix(".weight"): tensor.tensor_type.name for tensor in small.tensors}
    assert [types[name] for name in ("blk.0.attn_q", "output", "output_norm")] == [kind, "Q8_0", "F32"]
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path, gguf_file="small.gguf", dtype=torch.float32).state_dict()
    for name, weight in model.state_dict().items():
        assert (loaded[name] - weight).norm() <= error * weight.norm(), name


def test_the_fused_attention_of_pythia_is_sorted_into_queries_keys_and_values(tmp_path):
    """transformers cannot read this family from GGUF."""
    tokenizer = letter_tokenizer()
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = AutoModelForCausalLM.from_config(GPTNeoXConfig(vocab_size=len(tokenizer), **sizes))
    model.gpt_neox.layers[0].attention.query_key_value.bias.data = torch.arange(48.0)
    hf_folder.export(model, tokenizer, tmp_path / "model")
    write_gguf(tmp_path / "model", tmp_path / "model.gguf", name="tiny", dtype=torch.float32)
    reader = gguf.GGUFReader(tmp_path / "model.gguf")
    tensors = {tensor.name: tensor.data for tensor in reader.tensors}
    assert tensors["blk.0.attn_qkv.bias"][::8].tolist() == [0, 24, 8, 32, 16, 40] and "output.weight" in tensors
    assert reader.fields["gptneox.rope.dimension_count"].contents() == 2


def test_llama_cpp_cannot_replace_the_date_in_a_template(tmp_path):
    hf_folder.export(chat_model(tmp_path / "base"), letter_tokenizer("{{ date_string }}"), tmp_path / "model")
    write_gguf(tmp_path / "model", tmp_path / "model.gguf", name="tiny", dtype=torch.float32)
    assert "date_string" not in gguf.GGUFReader(tmp_path / "model.gguf").fields["tokenizer.chat_template"].contents()


@pytest.mark.slow
def test_the_file_has_the_template_the_stop_tokens_and_the_rotary_scaling(command, tmp_path):
    (tmp_path / ".model.gguf.scratch-999999999").mkdir()  # left by a killed export
    code, said = command("model", "--gguf")
    assert code == 0 and "answers are not checked" in said and "install llama.cpp" in said
    assert sorted(path.name for path in tmp_path.iterdir()) == ["model", "model.gguf"]
    reader = gguf.GGUFReader(tmp_path / "model.gguf")
    keys = "chat_template", "ggml.eos_token_id", "ggml.eot_token_id", "ggml.add_bos_token", "ggml.pre"
    assert [reader.fields[f"tokenizer.{key}"].contents() for key in keys] == [CHATML, 0, 3, False, "gpt-2"]
    tensors = {tensor.name: tensor for tensor in reader.tensors}
    assert tensors["rope_freqs.weight"].data.tolist() == pytest.approx([1, 6.7814, 8, 8], rel=1e-3)
    assert [tensors[name].tensor_type.name for name in ("output.weight", "output_norm.weight")] == ["F16", "F32"]


@pytest.mark.slow
def test_ollama_gets_the_file_and_its_settings_and_a_different_answer_is_shown(command, ollama, tmp_path):
    code, said = command("--ollama", "mine", "--compare", 3)
    assert code == 0 and "ollama run mine" in said and not list(tmp_path.iterdir())
    assert "same answer as swarm to 2 of 3" in said and "something else" in said and "What follows" in said
    created = json.loads(ollama["create"])
    assert ollama["blobs"].startswith(b"GGUF") and created["model"] == "mine"
    assert created["parameters"] == {"stop": ["</s>", "<|end|>"], "repeat_penalty": 1.0}
    assert created["template"] == go_template(letter_tokenizer())[0] and "copy" not in ollama


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.24.0", "0.30.1"])
def test_a_newer_ollama_runs_the_original_template_and_the_earlier_model_is_kept(command, ollama, tmp_path, version):
    ollama["state"] = {"version": version, "models": [{"model": "mine:latest"}]}
    home = chat_home(tmp_path, tokenizer=letter_tokenizer("{% if tools %}{{ tools | tojson }}{% endif %}" + CHATML))
    assert "ollama cp mine-previous mine" in command("--ollama", "mine", "--compare", 0, home=home)[1]
    assert json.loads(ollama["copy"]) == {"source": "mine", "destination": "mine-previous"}
    assert ("template" in json.loads(ollama["create"])) == (version == "0.24.0")


def test_the_go_template_omits_the_start_token_and_knows_when_it_is_approximate():
    assert go_template(letter_tokenizer("{{ bos_token }}" + CHATML, adds_start=True)) == go_template(letter_tokenizer())
    assert go_template(letter_tokenizer())[1] and go_template(letter_tokenizer(None)) == ("{{ .Prompt }}", True)
    assert not go_template(letter_tokenizer(CHATML.replace("message.role }}", "message.role }}{{ loop.index }}")))[1]
    assert '{{ "{{<|start|>user: " }}' in go_template(letter_tokenizer("{{ '{{' }}" + CHATML))[0]


def test_mistakes_are_explained_before_anything_is_written(command, tmp_path, monkeypatch):
    (tmp_path / "notes.gguf").write_text("mine")
    make_home(other := tmp_path / "other", make_weights(other))
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        monkeypatch.setenv("OLLAMA_HOST", f"127.0.0.1:{silent.getsockname()[1]}")
        for (code, said), expected in [
            (command("out", "--ollama", "mine"), "https://ollama.com/download"),
            (command("out", "--ollama", "my model"), "not a name for a local Ollama model"),
            (command("out", "--gguf", "notes"), "not a GGUF file: not overwritten"),
            (command("out", "--gguf", "out/model.gguf"), "not outside FOLDER"),
            (command("out", "--gguf", "--adapter"), "leave out --adapter"),
            (command("out", "--gguf", "--converter", "nowhere"), "there is no nowhere"),
            (command("out", "--gguf", home=other), "then add --converter llama.cpp"),
        ]:
            assert code == 2 and expected in said and not (tmp_path / "out").exists()


def test_a_model_that_the_programs_would_compute_differently_is_refused(command, tmp_path, monkeypatch):
    make_home(prefix := tmp_path / "prefix", make_weights(prefix, **recipe(prefix)))
    code, said = command("out", "--gguf", home=prefix)
    assert code == 2 and "in both directions" in said
    monkeypatch.setattr("swarm.export.other_programs.ALWAYS_TIED", ("llama",))
    code, said = command("out", "--gguf")
    assert code == 2 and "ignore its trained LM head" in said and not list(tmp_path.glob("out*"))


@pytest.mark.slow
def test_an_old_ollama_gets_no_approximate_template(command, ollama, tmp_path):
    template = CHATML.replace("message.role }}", "message.role }}{{ loop.index }}")
    code, said = command("--ollama", "mine", home=chat_home(tmp_path, tokenizer=letter_tokenizer(template)))
    assert code == 2 and "update Ollama" in said and "create" not in ollama


@pytest.mark.slow
def test_mostly_different_answers_are_a_failure(command, ollama, monkeypatch):
    monkeypatch.setattr("swarm.cli.export_gguf.own_answer", lambda *_: "another answer")
    code, said = command("--ollama", "mine", "--compare", 2)
    assert code == 1 and "does not seem to run this model correctly" in said


@pytest.mark.nightly
@pytest.mark.usefixtures("warm_python")
def test_the_converter_is_called_and_its_error_is_passed_on(command, tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.export.runtimes.gguf_export.show_tokens", lambda *_: None)  # It needs a real file.
    script = tmp_path / "convert_hf_to_gguf.py"
    script.write_text("import os, sys; open(sys.argv[3], 'w').write('GGUF' + str(os.listdir(sys.argv[1])))")
    assert command("--gguf", "--converter", tmp_path)[0] == 0
    script.write_text("raise NotImplementedError('unknown family')")
    code, said = command("--gguf", "--converter", tmp_path)
    assert code == 1 and "unknown family" in said and "model.safetensors" in (tmp_path / "tiny.gguf").read_text()


def install(tmp_path, name, script):
    (program := tmp_path / "bin" / name).parent.mkdir(exist_ok=True)
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)


@pytest.mark.slow
def test_llama_cpp_quantizes_if_it_is_installed_and_otherwise_swarm(command, ollama, home, tmp_path, monkeypatch):
    monkeypatch.delenv("TMPDIR", raising=False)
    assert "closer with --quantize 8" in command("--ollama", "mine", "--quantize", 4, "--compare", 2)[1]
    (tmp_path / "sent").write_bytes(ollama["blobs"])
    assert "Q4_0" in {tensor.tensor_type.name for tensor in gguf.GGUFReader(tmp_path / "sent").tensors}
    assert "quantize" not in json.loads(ollama["create"])
    install(tmp_path, "llama-quantize", 'echo "GGUF $3 $1" > "$2"')
    assert command("--ollama", "mine", "--quantize", 8, "--compare", 0)[0] == 0
    assert ollama["blobs"].decode().startswith(f"GGUF Q8_0 {home}/") and not list(home.glob(".*scratch*"))
    assert "quantize" not in json.loads(ollama["create"])
    install(tmp_path, "llama-quantize", "echo unknown tensor >&2; exit 1")
    code, said = command("--gguf", "--quantize", 4)
    assert code == 1 and "unknown tensor" in said and not list(tmp_path.glob("*gguf*"))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("words", "free"), [(["out"], 100_000), (["--gguf"], 100_000), (["--ollama", "mine", "--quantize", 8], 100_000)]
)
def test_a_full_disk_is_reported_before_anything_is_written(command, ollama, tmp_path, monkeypatch, words, free):
    """The model takes 71 kB in fp16."""
    usage = shutil.disk_usage(tmp_path)._replace(free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    code, said = command(*words)
    assert code and "not enough space" in said and "converting" not in said and not list(tmp_path.iterdir())


def test_ollama_for_windows_is_recognized_from_wsl(command, tmp_path, monkeypatch):
    install(tmp_path, "ollama.exe", "")
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        monkeypatch.setenv("OLLAMA_HOST", f"127.0.0.1:{silent.getsockname()[1]}")
        assert "networkingMode=mirrored" in command("--ollama", "mine")[1]


@pytest.mark.parametrize(
    ("ours", "theirs", "is_same"),
    [
        ("<think>\n\n</think>\n\nYes", "Yes", True),
        ("<think>\nLet me", "<think>\nLet me\n</think>\n\n", True),
        ("<think>\nLet me", "<think>\nFirst\n</think>\n\n", False),
    ],
)
def test_thoughts_are_compared_without_their_tags(ours, theirs, is_same):
    assert compare_answers(["Is it?"], [ours], lambda *_: theirs)[0].is_same == is_same


def test_a_replaced_file_is_kept(command, tmp_path):
    (tmp_path / "tiny.gguf").write_text("GGUF earlier")
    assert command("--gguf")[0] == 0
    assert [file.read_text() for file in tmp_path.glob("tiny.gguf.replaced/*/*")] == ["GGUF earlier"]


def test_the_go_template_has_the_gaps_between_turns_and_leaves_a_begun_answer_open():
    template = go_template(letter_tokenizer(), thinks=True)[0]
    assert '"user assistant" }}<|end|><|start|>assistant: {{' in template and '$last "assistant"' not in template
    assert '{{ if (eq $last "user") }}<|end|><|start|>assistant:{{' in template
    assert "{{ if .ToolCalls }}<tool_call>" in template and "<think>\n{{ .Thinking }}\n</think>" in template
