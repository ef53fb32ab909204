"""Writes the stored homes with the releases themselves. No test runs this.

    python -m tests.compat.write_homes RELEASES [NAME ...]

RELEASES has a folder for each release, such as `0.9`, from `git archive`. Without names, the missing homes are written.
For a new release, add a half-finished home and a finished one, which test_releases.py asks for, and cover each new kind
of stored file. Add them after the others, since a home's position decides its ports.
"""

import contextlib
import getpass
import json
import os
import re
import shutil
import socket
import sys
import tempfile
import time
import traceback
from pathlib import Path

import transformers

from tests.compat import watched
from tests.compat.home_writer import LLAMA, WIDE, Writer
from tests.compat.stored_homes import HOMES, NAMES, empty_place, pack
from tests.warm_python import serving, warm_starts

FIRST_PORT = 19_000
PRIVATE = {"join": "invite"}
LONG_RUN = {"long_run": True, "adaptive": True, "max_round_s": 3.0}
SYNC = {"mode": "sync", "bits": 32, "tokens_per_round": 256}
SHORT_ROUNDS = "--set", "averaging.tokens_per_round=500"
FOR_A_MINUTE, FOR_TEN_YEARS = ("--expires", "1min"), ("--expires", "3650d")
"""An invitation has either expired before the first test, or lasts as long as one can"""
RECENT_CHARACTERS = "\u2ffc\U0002ebf0 \U0001fae9\U00010d50\u1c89 \U0001faea\u20c1\U00010940\ua7ce"
"""Of Unicode 15.1, 16 and 17"""
LEFT_OUT = re.compile(
    r"/(peer\.log.*|my-swarm\.tar\.gz|control\.sock|\.cache/.*|cache/(numba|kernels|compiled).*|__pycache__/.*)$"
)
"""Logs and compiled code name the folders of the machine"""
IN_FILES = """
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.train.memory import memory_modes
from swarm.checkpoint import autosave
memory_modes.LEAST_RETENTIONS, memory_modes.FEWEST_FILE_ROUND_BYTES = (FILE_RETENTION,), 0
autosave.AUTOSAVE_S, autosave.MAX_APPENDED_ROUNDS = 3600, 10**6
"""
"""Makes a peer of 0.9 or later keep even a tiny state in files"""
LOOP = """import json, sys, torch, swarm

torch.manual_seed(7)
model = torch.nn.Linear(8, 8)
inner = torch.optim.AdamW(model.parameters(), 0.02)
inputs = torch.randn(16, 8)
with swarm.Optimizer(model, inner, steps=40, home="ada", name="ada", listen="/ip4/127.0.0.1/tcp/0") as optimizer:
    began_at, losses = optimizer.position, []
    for _ in range(20):
        optimizer.zero_grad()
        loss = (model(inputs) - inputs).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
print(json.dumps({"began_at": began_at, "position": optimizer.position, "losses": losses}))
"""
PYTHON_API = """import dataclasses, json, sys, transformers, swarm

def vowels(completions, **columns):
    return [sum(map(completion.count, "aeiou")) / 8 for completion in completions]

model = transformers.AutoModelForCausalLM.from_pretrained("model")
# A saved tokenizer records this option, whose default depends on HF_HUB_OFFLINE.
tokenizer = transformers.AutoTokenizer.from_pretrained("model", local_files_only=True)
rows = [{"prompt": f"<{number:03}> Who sees the fox?"} for number in range(100)]
training = {"reward": vowels, "lora": {"r": 2}, "epochs": 100, "lr": 0.01, "sequence_length": 64}
settings = {"mode": "sync", "bits": 32, "adaptive": False, "tokens_per_round": 256, "max_answer_tokens": 8}
machine = {"home": "ada", "name": "ada", "listen": "/ip4/127.0.0.1/tcp/0"}
machine |= {"device": "cpu", "threads": 1, "no_compile": True}
with swarm.start(model, rows, tokenizer=tokenizer, **training, set=settings, **machine, progress=False) as peer:
    kinds = []
    for event in peer.events():
        kinds.append(event.kind)
        has_enough = kinds.count("round") >= 4 and set(sys.argv[1:]) <= set(kinds)
        if has_enough and event.kind == "progress" and event.reward is not None:
            break
for event in peer.events():
    print(json.dumps({"event": event.kind, **dataclasses.asdict(event)}))
"""
"""Trains for a few rounds, and until the events that its arguments name have come. Then it prints all events"""


WRITERS = {}


def home(name, *, exports=("ada",)):
    def register(write):
        WRITERS[name] = write, exports
        return write

    return register


@home("0.1-half", exports=("ada", "bo"))
def open_run_without_an_owner(writer):
    ada = writer.start("ada", *writer.run_file(writer.letters(), total_tokens=50_000_000))
    writer.train_together(ada, writer.start("bo", "swarm.peer", "--initial-peers", ada.address))


@home("0.1-finished")
def sync_run(writer):
    writer.train(*writer.run_file(writer.letters(), total_tokens=12_000, averaging=SYNC))


@home("0.2-half")
def adapters_that_are_cut_by_memory(writer):
    model = {
        "source": writer.model({**WIDE, "num_hidden_layers": 6, "tie_word_embeddings": False}),
        "lora": {"rank": 2},
    }
    writer.train(*writer.run_file(writer.letters(), model=model, fragments=3, access=PRIVATE), until_tokens=20_000)


@home("0.2-finished")
def run_from_a_model_and_a_text(writer):
    writer.train("swarm.peer", "--new-swarm", "--model", writer.model(LLAMA), "--data", writer.letters())


@home("0.3-half")
def amended_run_with_shared_text(writer):
    command = writer.run_file(writer.letters(), total_tokens=2_000_000, access=PRIVATE, share_text=True)
    writer.train(*command, until_tokens=10_000)
    writer.swarm("run", "set", "--total-tokens", "3M", "--learning-rate", "0.005", "--join-timeout-s", "1")
    writer.train(*command, until_tokens=40_000)


@home("0.3-finished")
def rows_that_are_held_out_by_position(writer):
    writer.train(*writer.run_file(writer.rows(), total_tokens=30_000))


@home("0.4-half")
def start_command_with_chats(writer):
    options = "--rank", "2", "--epochs", "30", "--lr", "0.01", "--set", "averaging.tokens_per_round=4000"
    writer.train("swarm", "start", writer.model(), writer.chats(), *options, until_tokens=20_000)


@home("0.4-finished")
def private_run(writer):
    writer.train(*writer.run_file(writer.letters(), total_tokens=30_000, access=PRIVATE))


@home("0.4-loop", exports=())
@home("0.9-loop", exports=())
def own_loop(writer):
    (writer.folder / "train.py").write_text(LOOP)
    said = json.loads(writer.python("train.py").splitlines()[-1])
    [run] = (writer.folder / "ada" / "runs").iterdir()
    writer.record["loop"] = {"run_id": run.name, **said}


@home("0.5-half")
def half_of_a_sync_run(writer):
    writer.train(*writer.run_file(writer.rows(), averaging=SYNC), until_tokens=12_000)


@home("0.5-finished")
def start_command_for_all_weights(writer):
    writer.train("swarm", "start", writer.model(LLAMA), writer.letters(), "--full", "--epochs", "1", "--lr", "0.01")


@home("0.5-long-documents")
def long_documents(writer):
    writer.train(*writer.run_file(writer.letters(count=20, sentences=600)), until_tokens=30_000)


@home("0.6-half")
def optimizer_states_of_8_bits(writer):
    command = writer.run_file(writer.letters(), model={"config": WIDE}, averaging=LONG_RUN)
    writer.train(*command, "--optimizer-bits", "8", until_tokens=40_000)


@home("0.6-finished")
def run_that_its_owner_has_stopped(writer):
    ada = writer.start("ada", *writer.run_file(writer.rows(), total_tokens=50_000_000, access=PRIVATE))
    ada.wait_for(lambda: len(ada.events("round")) >= 10)
    writer.swarm("run", "stop")
    ada.wait()


def stages(writer, command):
    ada = writer.start("ada", *command, "--fragments", "0:1")
    bo = writer.start("bo", "swarm.peer", "--initial-peers", ada.address, "--fragments", "1:2", "--data", ".")
    writer.train_together(ada, bo, contributors=1)


@home("0.6-stages", exports=())
def stages_from_scratch(writer):
    model = {"config": {**LLAMA, "tie_word_embeddings": False}}
    stages(writer, writer.run_file(writer.letters(), model=model, averaging=LONG_RUN))


@home("0.7-half", exports=("ada", "bo"))
def friends_with_a_mailbox(writer):
    box = writer.start("box", "swarm", "peer", "--role", "rendezvous", "--mailbox", "100MB")
    options = {"total_tokens": 50_000_000, "averaging": LONG_RUN, "access": PRIVATE, "share_text": True}
    ada = writer.start("ada", *writer.run_file(writer.letters(), **options), "--rendezvous", box.address)
    ada.first("ready")
    writer.record["unspent_invitation"] = writer.invitation("cy", *FOR_TEN_YEARS)
    writer.train_together(ada, writer.start("bo", "swarm", "join", *writer.invitation("bo", *FOR_A_MINUTE)))
    box.stop()


@home("0.7-finished")
def start_command_from_scratch(writer):
    options = "--from-scratch", "--epochs", "1"
    writer.train("swarm", "start", writer.model(LLAMA), writer.rows(), *options)


def config_with_towers(language_model):
    text = {key: value for key, value in language_model.items() if key != "model_type"} | {"head_dim": 4}
    vision = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
    vision |= {"image_size": 4, "patch_size": 2}
    return {"model_type": "gemma3", "text_config": text, "vision_config": vision, "mm_tokens_per_image": 4}


@home("0.8-half")
def trained_towers(writer):
    model = {"source": writer.model(config_with_towers(LLAMA))}
    writer.train(*writer.run_file(writer.letters(), model=model), until_tokens=20_000)


@home("0.8-finished")
def start_command_with_adapters(writer):
    writer.train("swarm", "start", writer.model(), writer.chats(), "--rank", "2", "--epochs", "1", "--lr", "0.01")


@home("0.9-half", exports=("ada", "bo"))
def group_with_own_texts(writer):
    options = "--rank", "2", "--epochs", "200", "--lr", "0.01", "--set", "averaging.tokens_per_round=4000"
    ada = writer.start("ada", "swarm", "start", writer.model(), writer.chats(), "--no-share-text", *options)
    ada.first("ready")
    writer.swarm("invite", "cy", "--group", *FOR_TEN_YEARS)
    text = writer.chats("more-chats.jsonl", first=200)
    writer.train_together(
        ada, writer.start("bo", "swarm", "join", *writer.invitation("bo", *FOR_A_MINUTE), "--data", text)
    )


@home("0.9-finished")
def long_run(writer):
    writer.train(*writer.run_file(writer.letters(), total_tokens=30_000, averaging=LONG_RUN, access=PRIVATE))


@home("0.9-unicode")
def recent_characters(writer):
    text = writer.rows(extra=f" {RECENT_CHARACTERS}", sentences=3)
    options = "--full", "--epochs", "30", "--lr", "0.01", "--set", "averaging.tokens_per_round=4000"
    writer.train("swarm", "start", writer.model(), text, *options, "--optimizer-bits", "8", until_tokens=30_000)


@home("0.9-stages", exports=())
def stages_with_adapters(writer):
    model = {"source": writer.model(), "lora": {"rank": 2}}
    train = {"learning_rate": 0.002}  # with the usual rate, the loss of these stages rises again
    stages(writer, writer.run_file(writer.letters(), model=model, train=train))


def kill_after_a_checkpoint(writer, *command):
    ada = writer.start("ada", *command, patch=IN_FILES)
    ada.wait_for(lambda: len(ada.events("round")) >= 4)
    writer.python("-c", "from swarm.home.control_socket import *; ask_peer(Path('ada'), 'checkpoint')")
    saved = len(ada.events("round"))
    ada.wait_for(lambda: len(ada.events("round")) >= saved + 8)
    ada.process.kill()
    ada.process.wait()
    time.sleep(1)  # the fork that does its work is killed a moment later


@home("0.9-killed")
def killed_peer_with_its_state_in_files(writer):
    kill_after_a_checkpoint(writer, *writer.run_file(writer.letters(), averaging=LONG_RUN))


@home("0.9-group")
def member_who_follows_an_owner(writer):
    command = writer.run_file(writer.letters(), total_tokens=50_000_000, access=PRIVATE, share_text=True)
    ada = writer.start("ada", *command)
    ada.first("ready")
    word = writer.swarm("invite", "bo", "--group", "--short", *FOR_A_MINUTE).split()[-1]
    writer.train_together(ada, writer.start("bo", "swarm", "follow", word))


@home("0.10-half", exports=("ada", "bo"))
def shared_table_with_added_text_a_follower_and_a_mailbox(writer):
    box = writer.start("box", "swarm", "peer", "--role", "rendezvous", "--mailbox", "100MB")
    table = writer.table(extra=f" {RECENT_CHARACTERS}")
    options = "--rank", "2", "--epochs", "200", "--lr", "0.02", *SHORT_ROUNDS
    sharing = "--share-text", "--rendezvous", box.address
    ada = writer.start("ada", "swarm", "start", writer.model(), table, *options, *sharing)
    ada.first("ready")
    writer.swarm("run", "add-text", writer.table("added.csv", first=200, count=100))
    writer.swarm("run", "set", "--learning-rate", "0.01")
    writer.record["unspent_invitation"] = writer.invitation("cy", *FOR_TEN_YEARS)
    word = writer.swarm("invite", "bo", "--group", "--short", *FOR_A_MINUTE).split()[-1]
    own_text = writer.chats(first=300, count=100)
    writer.train_together(ada, writer.start("bo", "swarm", "follow", word, "--data", own_text))
    box.stop()


@home("0.10-finished")
def preference_pairs_with_an_exported_adapter(writer):
    def pair(text):
        return {"prompt": text[:5], "chosen": text, "rejected": text.upper()}

    pairs = writer.rows("pairs.jsonl", row=pair, sentences=1)
    options = "--rank", "2", "--epochs", "20", "--lr", "0.01", *SHORT_ROUNDS
    ada = writer.start("ada", "swarm", "start", writer.model(), pairs, "--no-share-text", *options)
    ada.wait_for(lambda: len(ada.events("round")) >= 2)
    writer.swarm("run", "stop")
    ada.wait()
    writer.export("ada", "my-adapter", "--adapter")


@home("0.10-stages")
def open_stages_with_plugins_and_spare_copies(writer):
    writer.install_example_plugin()
    model = {"config": {**LLAMA, "tie_word_embeddings": False}}
    averaging = {"mode": "sparseloco", "codec": "topk", "codec_options": {"k": 1024, "average_k": 2048}}
    command = writer.run_file(writer.letters(), model=model, averaging=averaging)
    ada = writer.start("ada", *command, "--fragments", "0:1", "--text-through-stages")
    bo = writer.start("bo", "swarm", "join", "--initial-peers", ada.address, "--fragments", "1:2")
    bo.wait_for(lambda: len(list(writer.folder.glob("*/runs/*/spares/0*"))) == 2)
    writer.train_together(ada, bo, contributors=1)


@home("0.10-killed")
def killed_peer_with_towers_long_documents_and_optimizer_states_of_8_bits(writer):
    model = {"source": writer.model(config_with_towers(WIDE))}
    command = writer.run_file(writer.books(), model=model, averaging=LONG_RUN | {"tokens_per_round": 500})
    kill_after_a_checkpoint(writer, *command, "--optimizer-bits", "8")


@home("0.10-recipe")
def recipe_with_a_model_and_data_of_the_hub(writer):
    def tasks(first):
        return [{"inputs": text, "targets": text[-4:-1]} for text in writer.documents(first=first, sentences=1)]

    writer.model(LLAMA, folder=f"{watched.HUB}/models/ada/tiny/main")
    pile = [{"text": text} for text in writer.documents()]
    writer.hub_data("EleutherAI/the_pile_deduplicated", "data/train-0.parquet", pile)
    writer.hub_data("bigscience/P3", "animals/train/0000.parquet", tasks(200), revision="refs@convert@parquet")
    recipe = "--recipe", "gpt-jt", "--recipe-form", "long", "--tasks", "ni=none", "cot=none", "--raft", "none"
    options = "--lr", "0.01", "--set", "total_tokens=300k", *SHORT_ROUNDS
    writer.train("swarm", "start", "ada/tiny", *recipe, *options, until_tokens=20_000)


@home("0.10-api")
def sync_run_of_the_python_api_with_a_reward_function(writer):
    writer.model()
    (writer.folder / "train.py").write_text(PYTHON_API)
    writer.launch("ada", ["train"], ["validation"]).wait()


home("0.10-loop", exports=())(own_loop)


def check_is_neutral(files, releases):
    private = [str(releases), sys.prefix, str(Path(__file__).parents[2]), f"{Path.home()}/"]
    names = [f'"{getpass.getuser()}"', f'"{socket.gethostname()}"']
    for file in files:
        if found := [word for word in private + names if word.encode() in file.read_bytes()]:
            raise RuntimeError(f"{file} names this machine: {found}")


def write_home(name, releases):
    write, exports = WRITERS[name]
    with empty_place(name) as folder, tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
        writer = Writer(name, folder, releases, Path(scratch), FIRST_PORT + 5 * list(WRITERS).index(name))
        stack.callback(lambda: [peer.process.kill() for peer in writer.peers.values()])
        writer.check_program()
        write(writer)
        if name.endswith("finished"):
            writer.export("ada", "my-model")
        for outside_the_homes in ("user", *watched.HUB_CACHES):
            shutil.rmtree(folder / outside_the_homes, ignore_errors=True)
        files = sorted(path for path in folder.rglob("*") if path.is_file() and not LEFT_OUT.search(str(path)))
        check_is_neutral(files, releases)
        peers = {peer: writer.describe(peer) for peer in writer.peers}
        pack(name, folder, files)
        for peer in exports:
            peers[peer] |= writer.measure(peer)
    record = json.dumps({"about": write.__name__.replace("_", " "), "peers": peers, **writer.record}, indent=1)
    one_line_per_list = re.sub(r"\[[^\[\]{}]*\]", lambda found: re.sub(r"\n *", " ", found[0]), record)
    (HOMES / f"{name}.json").write_text(one_line_per_list + "\n")


def main(releases, *names):
    os.environ |= {"SWARM_MDNS": "off", "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    # Outside an active environment, the commands in a peer's events would name the folder of this one.
    os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    transformers.logging.disable_progress_bar()
    with tempfile.TemporaryDirectory() as folder, serving(Path(folder)) as python, warm_starts(python):
        for name in names or [name for name in WRITERS if name not in NAMES]:
            try:
                write_home(name, Path(releases).resolve())
                print(time.strftime("%X"), "wrote", name, flush=True)
            except Exception:
                print(time.strftime("%X"), "FAILED", name, traceback.format_exc(limit=-1), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
