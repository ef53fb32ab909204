"""Benchmarks that once decided a design question and back no figure of docs/benchmarks.md.

scripts/bench.py imports one only when it is named, and CI does not run their tests (tests/experiments).
"""

EXPERIMENTS = {  # name: (module, help)
    "loss": ("quality.loss", "held-out loss by bits on the wire and length of rounds, same seeds and tokens"),
    "yardstick": ("quality.yardstick", "loss and right answers of a list of ideas for averaging, beside one process"),
    "poison": ("quality.poison", "loss with poisoners among the peers, with and without the robust combination"),
    "recipe": (
        "tuning.recipe",
        "GPT-JT's recipe in small, in a swarm with partial holders, against causal training only",
    ),
    "finetune": (
        "tuning.finetune",
        "right answers after a chat fine-tune with adapters, by three peers and by PEFT in one process",
    ),
    "first-minutes": ("tuning.first_minutes", "seconds from a fresh clone to an exported model, with a recording"),
    "wan": ("links.wan", "tokens per second of a swarm over WAN links, against the same peers with networking off"),
    "traffic": ("links.traffic", "bytes a committed token against data parallelism in bf16, and the gap in loss"),
    "round": ("links.round", "seconds of one round over what the lines allow"),
    "large": ("links.large", "rounds of 300 M parameters between two peers: seconds and memory"),
    "overlap": ("links.overlap", "inner steps with a round under way, against those without"),
    "join": ("links.join", "seconds from a newcomer's start to its first token that counts"),
    "churn": ("links.churn", "speed and work that are kept while peers die, freeze and lose each other"),
    "crowd": (
        "links.crowd",
        "one round of hundreds of holders while some die: who is in it, bytes, truths (simulated)",
    ),
    "pipeline": ("stages.pipeline", "a model in stages over WAN links: speed against a hub, churn, and loss"),
    "placement": (
        "stages.placement",
        "efficiency, gaps and moves of our rule of placement, Petals', SWARM's and none (simulated)",
    ),
    "memory": ("stages.memory", "a model that fits on no peer: peak memory of each against its plan"),
    "step": ("parts.step", "tokens a second and operations of an inner step, beside a plain loop or an older commit"),
    "codec": ("parts.codec", "GB a CPU-second, error and bytes of values by bits on the wire"),
    "objectives": ("parts.objectives", "tokens a second of each objective with packing, one core; padding"),
    "text": ("parts.text", "memory beside the libraries, and seconds to the first batch, of text files"),
    "shared-text": ("parts.shared_text", "seconds and memory that friends need for a large shared text"),
}
