"""What each format requires of peers. Code asks these rules instead of comparing format numbers."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class FormatRules:
    signs_work: bool = False
    """members sign their contributions, and reducers list what they averaged so that others can check it"""
    is_protected: bool = False
    """commits need the votes of recent contributors; the run has a nonce and digests of its tokenizer and base"""
    holds_back: bool = False
    """the share of a contribution that reducers leave out stays in its peer's drift"""
    bounds_results: bool = False
    """every holder refuses a result that is too large (result_size.py)"""
    requires_standing: bool = False
    """reducing, votes and the token count depend on what a peer has contributed (standing.py)"""
    is_amendable: bool = False
    """the owner can change the run while it trains (control.py)"""
    allows_rollback: bool = False
    """the run can return to earlier weights, by an amendment or after it has diverged"""
    has_seats: bool = False
    """only a bounded number of peers train a fragment at a time (roster.py)"""
    has_final_versions: bool = False
    """no commit follows the one that ends the run, unless the owner continues it (finality.py)"""
    limits_speed_up: bool = False
    """the speed-up of an adaptive run shrinks if its rounds are long or it has few steps (scaling.py)"""
    bounds_whitening: bool = False
    """an adaptive run whitens narrow groups of columns, and less the shorter the run is (whitening.py)"""
    hashes_with_blake3: bool = False
    """the chunks of a state that a commit has made are hashed with BLAKE3 instead of SHA-256 (global_state.py)"""
    balances_texts: bool = False
    """a private, adaptive run lists its members' texts, and reads each in proportion to its size (averaging/texts/)"""
    trusts_scripts: bool = False
    """in the run of a training script, a round of one peer is exact, and a round of trusted peers has no size limit"""
    fits_all_texts: bool = False
    """a member's long examples get longer rows, a small text gets more epochs, and a late one continues the run"""
    scales_long_runs: bool = False
    """a run may have `averaging.long_run` (long_run.py), and the keys in `LONG_RUN_TRAIN` (run.py)"""
    holds_out_by_size: bool = False
    """the held-out share of plain text is a share of its size, and long documents are split (held_out_split.py)"""
    uses_document_separator: bool = False
    """documents end with the separator of the model's pretraining, even if `eos_token` is the end of a turn"""
    rewards_any_script: bool = False
    """built-in rewards read the answer marks, punctuation and numbers of other languages (answer_rules.py)"""
    detects_layouts: bool = False
    """files are also read in legacy encodings and without a header or roles, and PDFs are read with PDFium"""
    divides_sources: bool = False
    """peers divide each pass over a hub data set, which is pinned, or over equal local files (shared/division.py)"""
    has_personal_texts: bool = False
    """a text belongs to a person, is identified by its rows, and can be paused or unreadable (averaging/texts/)"""
    limits_trainers: bool = False
    """a peer stands by if the run ends sooner without it (trainer_count.py)"""
    limits_invited_peers: bool = False
    """a private run leaves out a contribution that is far larger than the others and than usual (robust.py)"""
    grows_steps: bool = False
    """the step of a long run grows with its length, but its microbatches do not (train/optim/step_size.py)"""
    rescales_schedule: bool = False
    """warm-up and weight decay follow the run's length when the owner changes it (control.py)"""
    reads_corpora: bool = False
    """local and hub files have one reader, which mixes shards and detects compression, splits and document ends"""
    marks_new_models: bool = False
    """a run may have `model.from_scratch`, and chats use the template that a new model has reserved (tokenizer.py)"""
    bounds_round_count: bool = False
    """the default rounds of a very long run grow, so that their number is bounded (methods/long_run.py)"""
    follows_pending_work: bool = False
    """a phase begins at its tokens, including those that are in no commit yet (averager.py)"""
    reads_all_streams: bool = False
    """compressed files are read past padding and with any window, and damage is an error (file_content.py)"""
    reads_more_layouts: bool = False
    """folders and extensions name splits, <doc> tags end documents, and JSON holds bare chats or documents by name"""
    grows_models: bool = False
    """a pretrained model gets the rows and positions that its run needs, and changes to its config (model_growth.py)"""
    adapts_activation_bits: bool = False
    """stages know codec/activations.py, and choose their bits by the line and the model (pipeline/bit_tuner.py)"""
    rounds_momentum: bool = False
    """the outer momentum of a long run is rounded to one byte per value (codec/byte_floats.py)"""
    ranks_whole_models: bool = False
    """after a split of invited peers, all large fragments rank alike (averaging/commits/fork_choice.py)"""
    cuts_by_work: bool = False
    """the fragments of a small frozen base have equal arithmetic instead of equal memory (model/fragments.py)"""
    cuts_scaled_inputs: bool = False
    """only the first stage applies a multiplier of the embeddings, so Granite can be cut (model/stage.py)"""
    leaves_out_towers: bool = False
    """the vision and audio towers of a multimodal model are extras, and in no fragment (model/wrappers.py)"""
    fills_task_rows: bool = False
    """a source may have `fill_rows` and `classification_share` (data/examples/task_rows.py)"""
    finds_task_columns: bool = False
    """tasks are also read from the layouts of chats, and from a text with its label (data/text/row_formats.py)"""
    prefers_main: bool = False
    """a hub source without a revision is read from `main`, or else from its conversion to parquet (hub_files.py)"""
    moves_phases: bool = False
    """the phases keep their shares of a run that the owner shortens (control.py)"""
    measures_work: bool = False
    """tokens count as far as their update supports them, and updates that disagree are flagged (reduce/trust.py)"""
    seats_by_speed: bool = False
    """on a common text the fastest peers keep the seats, and a trainer may pass (roster.py)"""


FORMAT_RULES = {
    1: FormatRules(),
    2: FormatRules(signs_work=True, is_protected=True),
    3: FormatRules(
        signs_work=True,
        is_protected=True,
        holds_back=True,
        bounds_results=True,
        requires_standing=True,
        is_amendable=True,
        allows_rollback=True,
        has_seats=True,
    ),
}
FORMAT_RULES[4] = replace(
    FORMAT_RULES[3], has_final_versions=True, limits_speed_up=True, bounds_whitening=True, hashes_with_blake3=True
)
FORMAT_RULES[5] = replace(FORMAT_RULES[4], balances_texts=True, trusts_scripts=True)
FORMAT_RULES[6] = replace(
    FORMAT_RULES[5],
    fits_all_texts=True,
    scales_long_runs=True,
    divides_sources=True,
    holds_out_by_size=True,
    uses_document_separator=True,
    rewards_any_script=True,
    detects_layouts=True,
    has_personal_texts=True,
    limits_trainers=True,
)
FORMAT_RULES[7] = replace(
    FORMAT_RULES[6],
    marks_new_models=True,
    reads_corpora=True,
    limits_invited_peers=True,
    grows_steps=True,
    rescales_schedule=True,
    bounds_round_count=True,
)
FORMAT_RULES[8] = replace(
    FORMAT_RULES[7],
    reads_all_streams=True,
    reads_more_layouts=True,
    adapts_activation_bits=True,
    follows_pending_work=True,
    grows_models=True,
    rounds_momentum=True,
    ranks_whole_models=True,
    cuts_by_work=True,
)
FORMAT_RULES[9] = replace(
    FORMAT_RULES[8],
    cuts_scaled_inputs=True,
    leaves_out_towers=True,
    fills_task_rows=True,
    finds_task_columns=True,
    prefers_main=True,
    moves_phases=True,
    measures_work=True,
    seats_by_speed=True,
)


def release_of_format(number: int) -> str:
    """The first release that speaks a known format."""
    return f"0.{number}"


def rules_of_format(number: int) -> FormatRules:
    """The rules of a format. A format that is newer than this version has at least the newest known rules."""
    return FORMAT_RULES[min(number, max(FORMAT_RULES))]
